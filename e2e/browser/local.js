// local.js FOLDER: tests the dashboard with a local cluster `shop` that is ready, and has three shards with a replica each.

import assert from "node:assert/strict";
import { request } from "node:http";
import { after, afterEach, test } from "node:test";
import { local, openView, shows, signalMaster, startBrowser, startDashboard, status } from "./harness.js";

const SCRIPT = "<script>document.title='taken'</script><img/src=x>";
const VALUE = "PLANTED-value";

const dir = process.argv[2] ?? "";
const { url, stop } = await startDashboard("kv-operator", ["local", "--dir", dir, "dashboard"]);
const { browser, page, faults } = await startBrowser();
await page.goto(url.href);
let loads = 0;
page.on("load", () => loads++);

afterEach(() => assert.deepEqual({ faults, loads }, { faults: [], loads: 0 }));
after(async () => {
  stop();
  await browser.close();
});

/** @param {string} path @param {Record<string, string>} [headers] @param {string} [method]
 * @returns {Promise<import("node:http").IncomingMessage>} */
const ask = (path, headers, method) =>
  new Promise((resolve, reject) => {
    request(new URL(path, url), { headers, method }, (response) => resolve(response.resume()))
      .on("error", reject)
      .end();
  });

test("a request needs the token, the host name and the origin of the page", async () => {
  const { statusCode, headers } = await ask(url.search);
  assert.equal(statusCode, 200);
  assert.match(String(headers["content-security-policy"]), /^default-src 'none'; script-src 'self';/);
  const refused = [
    ask("/"),
    ask("/api/events?token=0"),
    ask("/api/apply", {}, "POST"),
    ask(url.search, { host: `shop.example:${url.port}` }),
    ask(`/api/apply${url.search}`, { origin: "http://shop.example" }, "POST"),
  ];
  for (const response of await Promise.all(refused)) assert.equal(response.statusCode, 403);
});

test("a key that is named as a script tag shows as text, and its value does not show", async () => {
  const slowScript = "local n = 0 for i = 1, 10000000 do n = n + i end return redis.call('SET', KEYS[1], ARGV[1])";
  await local(dir, "cli", "--", "EVAL", slowScript, "1", SCRIPT, VALUE);
  // On a busy machine, later commands would push this one out of the list.
  await local(dir, "cli", "--", "CONFIG", "SET", "slowlog-log-slower-than", "-1");
  for (const [view, panel] of /** @type {const} */ ([
    ["Keys", "Largest keys"],
    ["Slow commands", "Slow commands"],
  ])) {
    await openView(page, view);
    await page.getByRole("region", { name: panel }).getByText(SCRIPT, { exact: true }).first().waitFor();
    assert.equal(await page.locator("main script, main img").count(), 0);
    assert.ok(!(await page.content()).includes(VALUE));
  }
});

test("a node that hangs is named, and the others are shown meanwhile", async () => {
  const replica = (await status(dir)).processes.find(({ node }) => node === "shop-2-1");
  assert.ok(replica);
  process.kill(replica.pid, "SIGSTOP");
  try {
    await openView(page, "Load");
    const nodes = page.getByRole("region", { name: "Nodes" });
    await page.getByText(/shop-2-1 cannot be reached: no reply/).waitFor();
    await nodes.getByRole("row").nth(5).waitFor();
    assert.equal(await nodes.getByText(replica.node).count(), 0);
  } finally {
    process.kill(replica.pid, "SIGCONT");
  }
  await openView(page, "Overview");
  await shows(page, "Ready");
});

test("a killed master shows without a reload, with its timeline", async () => {
  const { node } = await signalMaster(dir, 0, "SIGKILL");
  const last = page.getByRole("region", { name: "Last master change" });
  await last.getByText("Writes resumed").waitFor();
  const [receipt] = (await status(dir)).cluster.status.failovers ?? [];
  assert.ok(receipt);
  assert.match(await last.innerText(), new RegExp(`${receipt.to} is the master of shard 0 .*${node}[^]*Detected`));
  await page.locator(`.node.master[data-node="${receipt.to}"]`).waitFor();
  await shows(page, "Ready");
});

test("a switchover takes a click and a confirmation", async () => {
  await page.getByRole("button", { name: "Switch over to shop-1-1" }).click();
  await page.getByRole("dialog").getByText("switchover --shard 1 --to shop-1-1").waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Switch over" }).click();
  await page.locator('.node.master[data-node="shop-1-1"]').waitFor();
  await shows(page, "Ready");
});

test("3 to 5 shards is previewed, applied and watched to its end", async () => {
  const dialog = page.getByRole("dialog");
  // Pause the migration, so that the page has time to show it.
  await page.getByRole("button", { name: "Pause migration" }).click();
  await dialog.getByRole("button", { name: "Pause" }).click();
  await page.getByRole("button", { name: "Resume migration" }).waitFor();

  await page.getByRole("button", { name: "Scale" }).click();
  await dialog.getByLabel("Shards").fill("5");
  await dialog.getByRole("row", { name: /Shard 4 \(new\) 0 → 3,27\d/ }).waitFor();
  await dialog.getByText("scale --shards 5").waitFor();
  const [, moving] = /(\d+) slots with/.exec(await local(dir, "plan", "--shards", "5")) ?? [];
  const planned = Number(moving).toLocaleString("en");
  await dialog.getByText(planned, { exact: true }).waitFor();
  assert.equal((await status(dir)).cluster.spec.shards, 3);

  await dialog.getByRole("button", { name: "Apply" }).click();
  await openView(page, "Slots");
  await page.getByText(`0 of ${planned} slots migrated`).waitFor();
  await page.getByRole("button", { name: "Resume migration" }).click();
  await dialog.getByRole("button", { name: "Resume" }).click();
  await page.getByRole("region", { name: "Migrations" }).getByText("Done").first().waitFor();
  await page
    .getByRole("region", { name: "Owners" })
    .getByRole("row", { name: /Ready 3,27[67] / })
    .nth(4)
    .waitFor();
  await shows(page, "Ready");
});

test("the page says when it is out of date", async () => {
  stop();
  await page.getByText("This page is out of date").waitFor();
});
