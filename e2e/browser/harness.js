// Shared helpers for running the binaries under test, a dashboard and a browser.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

/** Timeout for every wait. It only serves to abort a hung test. */
export const PATIENCE_MS = 180_000;

/** The path of one of our binaries. @param {string} name */
export const program = (name) => join(process.env.KV_BIN_DIR ?? "target/release", name);

/** Runs a program to completion, and returns its output. @param {string} file @param {string[]} args */
export async function run(file, ...args) {
  return (await promisify(execFile)(file, args, { maxBuffer: 1 << 26 })).stdout.trim();
}

/** A command of `kv-operator local`. @param {string} dir @param {string[]} args */
export const local = (dir, ...args) => run(program("kv-operator"), "local", "--dir", dir, ...args);

/**
 * The status of a local cluster, and its processes.
 * @param {string} dir
 * @returns {Promise<{cluster: {spec: {shards: number}, status: {shards: Shard[], proxy: {address: string}, failovers?: Receipt[]}}, processes: {node: string, pid: number, port: number}[]}>}
 */
export const status = async (dir) => JSON.parse(await local(dir, "status", "-o", "json"));

/** Sends a signal to the master of a shard, and returns its name and process id.
 * @param {string} dir @param {number} shard @param {NodeJS.Signals} signal */
export async function signalMaster(dir, shard, signal) {
  const { cluster, processes } = await status(dir);
  const master = processes.find(({ node }) => node === cluster.status.shards[shard]?.master);
  if (!master) throw new Error(`shard ${shard} has no running master`);
  process.kill(master.pid, signal);
  return master;
}

/** Connects a named application to the proxy. `send` pipelines inline commands whose replies have one line each.
 * @param {string} dir @param {string} name */
export async function application(dir, name) {
  const socket = connect(Number((await status(dir)).cluster.status.proxy.address.split(":")[1]), "127.0.0.1");
  const lines = createInterface({ input: socket, crlfDelay: Number.POSITIVE_INFINITY })[Symbol.asyncIterator]();
  const send = async (/** @type {string[]} */ ...commands) => {
    socket.write(`${commands.join("\r\n")}\r\n`);
    return Promise.all(commands.map(async () => String((await lines.next()).value)));
  };
  await send(`CLIENT SETNAME ${name}`);
  return { send, close: () => socket.destroy() };
}

/** Starts a dashboard, which is stopped when this process exits.
 * @param {string} name @param {string[]} args @param {Record<string, string>} [variables] */
export async function startDashboard(name, args, variables) {
  const env = { ...process.env, ...variables };
  const child = spawn(program(name), [...args, "--no-browser"], { env, stdio: ["ignore", "pipe", "inherit"] });
  const stop = () => child.kill();
  process.on("exit", stop);
  const ended = once(child, "exit").then(() => []);
  const [line] = await Promise.race([once(createInterface(child.stdout), "line"), ended]);
  if (!line) throw new Error(`${name} has printed no URL`);
  return { url: new URL(line), stop };
}

/** Starts Chromium with one page. `faults` collects the page's errors, and its requests to other hosts. */
export async function startBrowser() {
  const executablePath = process.env.KV_CHROMIUM ?? (await run("sh", "-c", "command -v chromium"));
  const quiet = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"];
  const args = [...quiet, "--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
  const browser = await chromium.launch({ executablePath, args, timeout: PATIENCE_MS });
  const page = await browser.newPage({ viewport: { width: 1400, height: 900 } });
  page.setDefaultTimeout(PATIENCE_MS);
  /** @type {string[]} */
  const faults = [];
  page.on("pageerror", (error) => faults.push(String(error.stack)));
  page.on("console", (line) => /Content Security|Trusted/.test(line.text()) && faults.push(line.text()));
  page.on("request", (request) => new URL(request.url()).hostname !== "127.0.0.1" && faults.push(request.url()));
  return { browser, page, faults };
}

/** Opens a tab of the cluster that is shown. @param {import("playwright-core").Page} page @param {string} name */
export const openView = (page, name) => page.getByRole("navigation").getByRole("link", { name }).click();

/** Waits until the page header shows this state. @param {import("playwright-core").Page} page @param {string} state */
export const shows = (page, state) => page.locator(".title").getByText(state, { exact: true }).waitFor();
