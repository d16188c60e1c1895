// kind.js NAMESPACE: tests the dashboard on Kubernetes, with a cluster `shop` that is ready and has one node.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, test } from "node:test";
import { openView, run, shows, startBrowser, startDashboard } from "./harness.js";

const namespace = process.argv[2] ?? "";
const folder = mkdtempSync(join(tmpdir(), "kv-dashboard-"));
const { browser, page, faults } = await startBrowser();

afterEach(() => assert.deepEqual(faults, []));
after(async () => {
  rmSync(folder, { recursive: true });
  await browser.close();
});

const kubectl = (/** @type {string[]} */ ...args) => run("kubectl", "--namespace", namespace, ...args);
const field = (/** @type {string} */ path) => kubectl("get", "kvcluster", "shop", "-o", `jsonpath={${path}}`);

/** Opens the dashboard as a new user with a built-in Kubernetes role in the namespace.
 * @param {import("node:test").TestContext} context @param {string} role */
async function openAs(context, role) {
  await kubectl("create", "serviceaccount", role);
  await kubectl("create", "rolebinding", role, `--clusterrole=${role}`, `--serviceaccount=${namespace}:${role}`);
  const config = JSON.parse(await kubectl("config", "view", "--minify", "--flatten", "-o", "json"));
  config.users[0].user = { token: await kubectl("create", "token", role) };
  config.contexts[0].context.namespace = namespace;
  const KUBECONFIG = join(folder, role);
  writeFileSync(KUBECONFIG, JSON.stringify(config));
  const { url, stop } = await startDashboard("kubectl-kv", ["dashboard"], { KUBECONFIG });
  context.after(stop);
  await page.goto(url.href);
  await page.getByRole("link", { name: "shop" }).click();
  await shows(page, "Ready");
  return url;
}

test("a viewer sees the cluster, and can change nothing", async (context) => {
  const url = await openAs(context, "view");
  const machine = await kubectl("get", "pod", "shop-0-0", "-o", "jsonpath={.spec.nodeName}");
  await page.locator('.node.master[data-node="shop-0-0"]').getByText(machine).waitFor();
  await page.getByText("Read-only").waitFor();
  assert.ok(await page.getByRole("button", { name: "Scale" }).isDisabled());
  assert.equal(await page.locator("[data-action]:enabled").count(), 0);
  await openView(page, "Keys");
  await page.getByText("You do not have permission to view this").waitFor();

  // The API server enforces permissions, not just the page.
  const generation = await field(".metadata.generation");
  const version = `${await field(".metadata.uid")}/${generation}`;
  const body = JSON.stringify({ cluster: `${namespace}.shop`, version, change: { kind: "scale", shards: 2 } });
  const response = await fetch(new URL(`/api/apply${url.search}`, url), { method: "POST", body });
  assert.match(await response.text(), /cannot patch resource "kvclusters"/);
  assert.equal(await field(".metadata.generation"), generation);
});

const long = { skip: !process.env.KV_TEST_LONG };

test("a user with more permissions sees node data, and patches the KvCluster", long, async (context) => {
  await kubectl("create", "role", "patch", "--verb=patch", "--resource=kvclusters.kvcluster.io");
  await kubectl("create", "rolebinding", "patch", "--role=patch", `--serviceaccount=${namespace}:edit`);
  await openAs(context, "edit");
  await openView(page, "Clients");
  await page.getByRole("button", { name: /Show \d+ internal/ }).click();
  await page.getByRole("cell", { name: "kv-dashboard" }).first().waitFor();
  await openView(page, "Slots");
  await page.getByRole("button", { name: "Pause migration" }).click();
  await page.getByText(`--type merge -p '{"spec":{"rebalance":{"paused":true}}}'`).waitFor();
  assert.notEqual(await field(".spec.rebalance.paused"), "true");
  await page.getByRole("dialog").getByRole("button", { name: "Pause" }).click();
  await page.getByRole("button", { name: "Resume migration" }).waitFor();
  assert.equal(await field(".spec.rebalance.paused"), "true");
});
