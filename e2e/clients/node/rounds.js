// Argument parsing and the main loop shared by the framework clients. See ../README.md.
"use strict";

const [addresses, master, password] = process.argv.slice(2);
const url = `redis://${password ? `:${password}@` : ""}${addresses}`;

const ANSWER_WITHIN_MS = 3000;

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Calls `use` with 1, 2 and so on until stdin is closed. Returns the numbers for which it succeeded.
const count = async (use) => {
  let ended = false;
  process.stdin.on("end", () => (ended = true)).resume();
  const done = [];
  for (let number = 1; !ended; number++) {
    try {
      await use(number);
      done.push(number);
      console.log(`ok ${number}`);
    } catch (error) {
      // Continue, as a real application would.
      console.log(`${/timed out|timeout/i.test(error.message) ? "late" : "error"} ${number} ${error.message}`);
    }
    await pause(20);
  }
  return done;
};

const expect = (found, wanted) => {
  if (JSON.stringify(found) !== JSON.stringify(wanted)) throw new Error(`found ${JSON.stringify(found)}, not ${JSON.stringify(wanted)}`);
};

// Libraries send some requests in the background. An unhandled error there would terminate Node.js.
process.on("unhandledRejection", (error) => console.log(`error in the background: ${error.message}`));

module.exports = { ANSWER_WITHIN_MS, addresses, count, expect, master, password, pause, url };
