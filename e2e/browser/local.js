// local.js FOLDER: tests the dashboard with a local cluster `shop` that is ready, and has three shards with a replica each,
// backups, and the key group `jobs:`.

import assert from "node:assert/strict";
import { request } from "node:http";
import { after, afterEach, test } from "node:test";
import {
  application,
  local,
  openView,
  PATIENCE_MS,
  shows,
  signalMaster,
  startBrowser,
  startDashboard,
  status,
} from "./harness.js";

const SCRIPT = "<script>document.title='taken'</script><img/src=x>";
const VALUE = "PLANTED-value";

const dir = process.argv[2] ?? "";
const { url, stop } = await startDashboard("kv-operator", ["local", "--dir", dir, "dashboard"]);
const { browser, page, faults } = await startBrowser();
await page.goto(url.href);
const web = await application(dir, "checkout-web");
let loads = 0;
page.on("load", () => loads++);

afterEach(() => assert.deepEqual({ faults, loads }, { faults: [], loads: 0 }));
after(async () => {
  stop();
  web.close();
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

/** The matching rows of a panel. @param {string} panel @param {RegExp} name */
const rows = (panel, name) => page.getByRole("region", { name: panel }).getByRole("row", { name });

/** Checks that no table is cut off on a phone. */
async function fitsPhone() {
  await page.setViewportSize({ width: 390, height: 900 });
  const cut = await page
    .locator("html, .scroll")
    .evaluateAll((all) => all.filter((one) => one.scrollWidth > one.clientWidth).length);
  await page.setViewportSize({ width: 1400, height: 900 });
  assert.equal(cut, 0);
}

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
  await web.send(`EVAL "${slowScript}" 1 report ${VALUE}`);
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

test("a slow command shows the application behind the proxy, and internal commands are hidden", async () => {
  await rows("Slow commands", /^EVAL report .* checkout-web/).waitFor();
  await fitsPhone();
  await local(dir, "cli", "--", "CONFIG", "SET", "slowlog-log-slower-than", "0");
  await openView(page, "Failovers");
  await openView(page, "Slow commands");
  await page.getByRole("button", { name: /Show \d+ internal/ }).click();
  await rows("Slow commands", /^KV /).first().waitFor();
  await page.getByRole("button", { name: /Hide \d+ internal/ }).click();
  await rows("Slow commands", /^(KV|REPLCONF|INFO) /)
    .first()
    .waitFor({ state: "detached" });
  await local(dir, "cli", "--", "CONFIG", "SET", "slowlog-log-slower-than", "-1");
});

test("the proxy's refusals show with their remedy and their application", async () => {
  const refuse = () => web.send(...Array(25).fill("RENAME cart:1 stock:1"));
  await web.send("EXISTS a");
  await refuse();
  await page
    .locator(".banner", { hasText: "Applications are receiving errors" })
    .getByText(/CROSSSLOT/)
    .waitFor();
  assert.match(await local(dir, "status"), /Client errors: .*p99.*\n +\d+ CROSSSLOT: .*key group/);
  await openView(page, "Clients");
  await rows("Connections", /^checkout-web Proxies .* 1 25 0 /).waitFor();
  assert.equal(await rows("Connections", /kv-/).count(), 0);
  await fitsPhone();
  await page.getByRole("button", { name: /Show \d+ internal/ }).click();
  await rows("Connections", /kv-operator/)
    .first()
    .waitFor();

  await openView(page, "Load");
  await rows("Errors by code", /^CROSSSLOT \d+ 25 .*key group/).waitFor();
  const load = setInterval(() => Promise.all([refuse(), web.send("EXISTS a")]), 200);
  try {
    await page.locator(".chart", { hasText: /Client errors.*Refused[1-9]/ }).waitFor();
    await page.locator(".chart", { hasText: /Client latency.*p99[1-9]/ }).waitFor();
  } finally {
    clearInterval(load);
  }
  await fitsPhone();
});

test("large keys, hot keys, prefixes and groups are found in every database", async () => {
  await web.send(
    `EVAL "for i = 1, 11000 do redis.call('SET', 'jobs:' .. i, 1) end return 0" 1 jobs:`,
    ...Array.from({ length: 500 }, (_, n) => `EXISTS cold:${n}`),
    'SETRANGE "" 50000 x',
    "SELECT 1",
    `SETRANGE huge:{jobs:} 2097152 ${VALUE}`,
    "EXPIRE huge:{jobs:} 36000",
  );
  const load = setInterval(() => web.send(...Array(200).fill("INCR busy")), 200);
  try {
    await openView(page, "Keys");
    await rows("Hot keys", /^busy /).waitFor();
    assert.equal(await rows("Hot keys", /cold/).count(), 0);
    await rows("Busiest slots", /Hot: busy .*busy \(database 1\)/).waitFor();
  } finally {
    clearInterval(load);
  }
  await rows("Largest keys", /^huge:\S+ string [\d.]+ MiB 1 /).waitFor();
  await rows("Largest keys", /^\(empty name\)/).waitFor();
  await rows("Memory by prefix", /^jobs: 11K /).waitFor();
  const [slot] = /\d+/.exec(await local(dir, "cli", "--", "CLUSTER", "KEYSLOT", "jobs:1")) ?? [];
  await rows("Key groups", new RegExp(`^jobs: ${slot} \\d 11,001 [\\d.]+ MiB`)).waitFor();

  await page.getByLabel("Key name").fill("jobs:none");
  await page.keyboard.press("Enter");
  await page.getByText(`does not exist in any database. It would be in slot ${slot} `).waitFor();
  await page.getByLabel("Key name").fill("huge:{jobs:}");
  await page.keyboard.press("Enter");
  await rows("Look up a key", /^string 10 h [\d.]+ MiB 1$/).waitFor();
  assert.ok(!(await page.content()).includes(VALUE));
  await fitsPhone();
  await web.send("FLUSHALL");
});

test("the backups view offers a spec.restore, but not for a time outside the recovery window", async () => {
  await openView(page, "Backups");
  const restore = page.getByRole("region", { name: "Restore" });
  assert.match(await restore.locator("code").innerText(), /^spec:\n {2}restore:\n[\s\S]*cluster: "shop/);
  await restore.getByLabel("Recovery point").fill("2001-02-03T04:05:06");
  await restore.getByText("Choose a time within the recovery window").waitFor();
  const now = await page.evaluate(() => ({ local: new Date().toLocaleString("sv"), ms: Date.now() }));
  await restore.getByLabel("Recovery point").fill(now.local.replace(" ", "T").replace(/:00$/, ""));
  const [, time = ""] = /time: "(.*Z)"/.exec(await restore.locator("code").innerText()) ?? [];
  assert.ok(Math.abs(Date.parse(time) - now.ms) < 2000, time);
});

test("an idle cluster shows no commands and no button to pause migration", async () => {
  await openView(page, "Overview");
  await page.locator(".figures div", { hasText: /^Commands\/s on masters0$/ }).waitFor();
  assert.equal(await page.getByRole("button", { name: "Pause migration" }).count(), 0);
});

test("a node that hangs is named, and the others are shown meanwhile", async () => {
  const replica = (await status(dir)).processes.find(({ node }) => node === "shop-2-1");
  assert.ok(replica);
  process.kill(replica.pid, "SIGSTOP");
  try {
    await openView(page, "Load");
    const nodes = page.getByRole("region", { name: "Nodes" });
    await page.getByText(/shop-2-1 (cannot be reached: no|did not) reply/).waitFor();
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

test("3 to 5 shards is previewed, applied and watched to its end, and a key scan follows it", async (t) => {
  await web.send(...Array.from({ length: 300 }, (_, n) => `SETRANGE item:${n} ${n} x`));
  // This user may not run CLUSTERSCAN, so the scan uses SCAN.
  const restricted = await startDashboard("kv-operator", ["local", "--dir", dir, "dashboard", "--user", "viewer"]);
  t.after(restricted.stop);
  const keys = await browser.newPage();
  t.after(() => keys.close());
  keys.setDefaultTimeout(PATIENCE_MS);
  await keys.goto(restricted.url.href);
  await openView(keys, "Keys");
  await keys.getByText("among 300 keys").waitFor();

  const dialog = page.getByRole("dialog");
  // Pause the migration, so that the page has time to show it.
  await openView(page, "Slots");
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
  await keys
    .getByRole("row", { name: /^item:.* shop-[34]-/ })
    .first()
    .waitFor();
  await keys.getByText("among 300 keys").waitFor();
});

test("an unresponsive shard does not keep its last command rate", async () => {
  await openView(page, "Overview");
  const frozen = (await status(dir)).processes.filter(({ node }) => node.startsWith("shop-0-"));
  const rate = page.getByRole("article", { name: "Shard 0" }).getByText(/ [1-9]\S* commands\/s/);
  const load = setInterval(() => web.send(...Array.from({ length: 50 }, (_, n) => `EXISTS ${n}`)), 200);
  try {
    await rate.waitFor();
    // The load continues until the shard is frozen, so that its last report has a rate.
    for (const { pid } of frozen) process.kill(pid, "SIGSTOP");
    clearInterval(load);
    await page.locator(".figures div", { hasText: /^Commands\/s on masters0$/ }).waitFor();
    assert.equal(await rate.count(), 0);
  } finally {
    clearInterval(load);
    for (const { pid } of frozen) process.kill(pid, "SIGCONT");
  }
});

test("the proxy's statistics show while no master responds", async () => {
  await web.send(`EVAL "return redis.error_reply('DURING_OUTAGE test')" 1 key`);
  const frozen = (await status(dir)).processes.filter(({ node }) => /^shop-\d/.test(node));
  for (const { pid } of frozen) process.kill(pid, "SIGSTOP");
  try {
    await openView(page, "Load");
    await rows("Errors by code", /^DURING_OUTAGE /).waitFor();
  } finally {
    for (const { pid } of frozen) process.kill(pid, "SIGCONT");
  }
});

test("the page says when it is out of date", async () => {
  stop();
  await page.getByText("This page is out of date").waitFor();
});
