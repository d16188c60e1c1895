// screenshots.js FOLDER README-PICTURE: starts two local clusters, and captures each view in light and dark, wide and narrow.

import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { local, openView, shows, signalMaster, startBrowser, startDashboard } from "./harness.js";
import { Samples } from "./sample.js";

const [SHOP_PORT, CACHE_PORT] = [7700, 7760];
const VIEWS = ["Load", "Overview", "Slots", "Keys", "Slow commands", "Clients", "Failovers", "Backups"];

/** Time for the charts to fill, and for a view to load its node data. */
const [CHARTS_MS, VIEW_MS] = [30_000, 1500];

const [folder = "", readme = ""] = process.argv.slice(2);
const samples = new Samples();
const { browser, page } = await startBrowser();

/** @param {string} name */
async function take(name) {
  await setTimeout(VIEW_MS);
  for (const [colorScheme, width] of /** @type {const} */ ([
    ["dark", 1400],
    ["dark", 390],
    ["light", 390],
    ["light", 1400],
  ])) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    await page.evaluate(() => new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn))));
    const file = `${name.toLowerCase().replace(" ", "-")}-${colorScheme}-${width}.png`;
    await page.screenshot({ path: join(folder, file), fullPage: true });
  }
}

try {
  const shop = await samples.up("shop", SHOP_PORT, {
    shards: 2,
    replicasPerShard: 2,
    replication: { topology: { type: "Chain" } },
    proxy: { reads: { from: "Replicas" } },
    rebalance: { maxBytesPerSecond: "256Ki" },
    config: { maxmemory: "64mb", "slowlog-log-slower-than": "1000" },
    storage: { volume: { size: "1Gi" } },
    backup: samples.backup(),
  });
  const cache = await samples.up("cache", CACHE_PORT, { shards: 1, replicasPerShard: 0 });
  await samples.use(SHOP_PORT);
  await local(shop, "backup");
  const { url, stop } = await startDashboard("kv-operator", ["local", "--dir", shop, "dashboard"]);
  await page.goto(url.href);
  await openView(page, "Load");
  await signalMaster(shop, 1, "SIGKILL");
  await setTimeout(CHARTS_MS);
  await shows(page, "Ready");
  for (const view of VIEWS) {
    await openView(page, view);
    await take(view);
  }

  await page.getByRole("button", { name: "Scale" }).click();
  await page.getByRole("spinbutton", { name: "Shards" }).fill("3");
  await take("Preview");
  await page.getByRole("button", { name: "Apply" }).click();
  await openView(page, "Overview");
  await page.getByText(/about .* left/).waitFor();
  await page.setViewportSize({ width: 1400, height: 860 });
  await page.screenshot({ path: readme });
  await openView(page, "Slots");
  await take("Moves");
  await page.getByRole("button", { name: "Memory" }).click();
  await take("Memory");

  const frozen = await signalMaster(cache, 0, "SIGSTOP");
  await page.getByRole("link", { name: "All clusters" }).click();
  await page.getByText("no master to serve").first().waitFor();
  await take("Clusters");
  await page.getByRole("link", { name: "cache" }).click();
  await take("Broken");
  process.kill(frozen.pid, "SIGCONT");
  stop();
} finally {
  await browser.close();
  await samples.remove();
}
