// bench.js failover: kills 20 masters of a local cluster, and prints the delay from election until the page shows the new master.
// bench.js picture NAME: prints the time until a KvCluster is first rendered, and keeps the page open until EOF on standard input.

import { once } from "node:events";
import { shows, signalMaster, startBrowser, startDashboard, status } from "./harness.js";
import { Samples } from "./sample.js";

const KILLS = 20;
const PORT = 7820;

const { browser, page } = await startBrowser();

/** Waits until the page has rendered a matching element, and returns the time. @param {string} selector */
async function drawn(selector) {
  const found = await page.waitForFunction((wanted) => document.querySelector(wanted) && Date.now(), selector);
  return Number(await found.jsonValue());
}

/** @param {string} dir */
async function failovers(dir) {
  const { url, stop } = await startDashboard("kv-operator", ["local", "--dir", dir, "dashboard"]);
  await page.goto(url.href);
  const delays = [];
  while (delays.length < KILLS) {
    await shows(page, "Ready");
    const { node } = await signalMaster(dir, 0, "SIGKILL");
    const shown = await drawn(`.node.master:not([data-node="${node}"])[data-node^="shop-0-"]`);
    await page.getByText(`in place of ${node}`).waitFor();
    const [receipt] = (await status(dir)).cluster.status.failovers ?? [];
    delays.push(shown - Date.parse(receipt?.accepted ?? ""));
    await page.locator(`.node.good[data-node="${node}"]`).waitFor();
  }
  delays.sort((a, b) => a - b);
  console.log(`a new master shows after ${delays[KILLS / 2]} ms (median), and ${delays.at(-1)} ms at most`);
  stop();
}

/** @param {string} name */
async function picture(name) {
  const started = Date.now();
  const { url, stop } = await startDashboard("kubectl-kv", ["dashboard", name]);
  const opened = Date.now();
  await page.goto(url.href);
  const shown = await drawn(".shard");
  console.log(`first render: ${shown - opened} ms after opening the URL, and ${shown - started} ms after the command`);
  await once(process.stdin.resume(), "end");
  stop();
}

const [what, name = ""] = process.argv.slice(2);
const samples = new Samples();
try {
  if (what === "picture") await picture(name);
  else await failovers(await samples.up("shop", PORT, { shards: 3, replicasPerShard: 2 }));
} finally {
  await browser.close();
  await samples.remove();
}
