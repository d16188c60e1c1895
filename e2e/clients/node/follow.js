// Writes through ioredis' Sentinel connector until stdin is closed. See ../README.md for arguments and output.
"use strict";

const Redis = require("ioredis");

const [sentinels, name, password] = process.argv.slice(2);
const places = sentinels.split(",").map((place) => {
  const at = place.lastIndexOf(":");
  return { host: place.slice(0, at), port: Number(place.slice(at + 1)) };
});
const options = password ? { password, sentinelPassword: password } : {};
const client = new Redis({ sentinels: places, name, ...options, commandTimeout: 1000, connectTimeout: 1000 });
client.on("error", () => {}); // failed commands report the error

let ended = false;
process.stdin.on("end", () => (ended = true)).resume();

(async () => {
  for (let number = 0; !ended; number++) {
    try {
      await client.set(`node:${number}`, number);
      console.log(`ok ${number}`);
    } catch (error) {
      console.log(`error ${number} ${error.message}`); // continue, as a real application would
    }
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
  process.exit(0);
})();
