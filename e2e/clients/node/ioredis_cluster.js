// Writes through ioredis' cluster client until stdin is closed. See ../README.md for arguments and output.
"use strict";

const { readFileSync } = require("node:fs");
const { Cluster } = require("ioredis");

const [addresses, , password] = process.argv.slice(2);
const places = addresses.split(",").map((address) => {
  const at = address.lastIndexOf(":");
  return { host: address.slice(0, at), port: Number(address.slice(at + 1)) };
});
const { KV_USER: username, KV_CA_FILE: caFile } = process.env;
const tls = caFile && { ca: readFileSync(caFile) };
const patience = process.env.KV_PATIENT && { maxRedirections: 200 };
const client = new Cluster(places, { ...patience, redisOptions: { username, password: password || undefined, tls } });
client.on("error", () => {}); // failed commands report the error
process.stdin.on("end", () => process.exit(0)).resume();

(async () => {
  for (let number = 0; ; number++) {
    client.set(`ioredis_cluster:${number}`, number).then(
      () => console.log(`ok ${number}`),
      (error) => console.log(`error ${number} ${error.message}`),
    );
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
})();
