// Writes through node-redis' cluster client until stdin is closed. See ../README.md for arguments and output.
"use strict";

const { createCluster } = require("redis");

const [addresses, , password] = process.argv.slice(2);
const client = createCluster({
  rootNodes: addresses.split(",").map((address) => ({ url: `redis://${address}` })),
  defaults: password ? { password } : {},
});
client.on("error", () => {}); // failed commands report the error
process.stdin.on("end", () => process.exit(0)).resume();

(async () => {
  await client.connect();
  for (let number = 0; ; number++) {
    client.set(`node_redis_cluster:${number}`, `${number}`).then(
      () => console.log(`ok ${number}`),
      (error) => console.log(`error ${number} ${error.message}`),
    );
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
})();
