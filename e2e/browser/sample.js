// Local clusters with data and load, for screenshots and measurements.

import { spawn } from "node:child_process";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { local, run } from "./harness.js";

/** Offset of the proxy port from the first node's port. */
const PROXY_OFFSET = 4500;

/** Clusters in a temporary directory. */
export class Samples {
  folder = mkdtempSync(join(tmpdir(), "kv-"));
  /** @type {string[]} */
  #dirs = [];
  /** @type {import("node:child_process").ChildProcess[]} */
  #clients = [];

  /** Starts a cluster, and returns its directory. @param {string} name @param {number} port @param {object} spec */
  async up(name, port, spec) {
    const [dir, file] = [join(this.folder, name), join(this.folder, `${name}.json`)];
    const cluster = { apiVersion: "kvcluster.io/v1alpha1", kind: "KvCluster", metadata: { name }, spec };
    writeFileSync(file, JSON.stringify(cluster));
    this.#dirs.push(dir);
    await local(dir, "up", "-f", file, "--base-port", String(port), "--detach");
    return dir;
  }

  /** A `spec.backup` with a store in the temporary directory. */
  backup() {
    const store = join(this.folder, "store");
    mkdirSync(store);
    return { store: { url: `file://${store}` } };
  }

  /** Fills a cluster through its proxy, and keeps sending it a few requests. @param {number} basePort */
  async use(basePort) {
    const address = ["-h", "127.0.0.1", "-p", String(basePort + PROXY_OFFSET)];
    /** @param {number} count @param {string} command */
    const fill = (count, command) =>
      run("redis-benchmark", ...address, ...`-q -c 4 -P 50 -n ${count} -r 30000 ${command}`.split(" "));
    await fill(30_000, `SET session:__rand_int__ ${"x".repeat(900)}`);
    await fill(8000, "ZINCRBY bestsellers 1 product:__rand_int__");
    await fill(4000, "RPUSH queue:mail order:__rand_int__");
    await fill(2000, "HSET stock product:__rand_int__ 7");
    for (const command of [
      "0.004 GET session:1",
      "0.01 INCR visits",
      "0.02 HGET stock a",
      "0.02 GET cart:7",
      "2 SORT queue:mail ALPHA STORE {queue:mail}:sorted",
    ]) {
      this.#clients.push(
        spawn("redis-cli", [...address, "-r", "-1", "-i", ...command.split(" ")], { stdio: "ignore" }),
      );
    }
  }

  async remove() {
    for (const client of this.#clients) client.kill();
    await Promise.allSettled(this.#dirs.map((dir) => local(dir, "down", "--purge")));
    rmSync(this.folder, { recursive: true, force: true });
  }
}
