// Runs jobs on a Bull worker until stdin is closed. See ../README.md for arguments and output.
"use strict";

const Queue = require("bull");
const { ANSWER_WITHIN_MS, count, expect, pause, url } = require("./rounds");

const [queue, worker] = [new Queue("jobs", url), new Queue("jobs", url)];
for (const part of [queue, worker]) part.on("error", () => {}); // reconnects automatically
worker.process(async (job) => {
  const { number } = job.data;
  if (number % 10 === 5 && job.attemptsMade === 0) throw new Error("the first attempt fails");
  await job.progress(50);
  return number;
});

const late = async () => {
  await pause(ANSWER_WITHIN_MS);
  throw new Error("timed out");
};

(async () => {
  const taken = new Map();
  const use = async (number) => {
    const job = await queue.add({ number }, { attempts: 10, backoff: 10, priority: number % 3, delay: number % 10 ? 0 : 20 });
    taken.set(number, job.id);
    expect(await Promise.race([job.finished(), late()]), number);
  };
  const done = new Set(await count(use));
  for (const [number, id] of taken) {
    const job = await queue.getJob(id);
    if (!job || (done.has(number) && job.returnvalue !== number)) console.log(`lost ${number} ${job ? await job.getState() : "no such job"}`);
  }
  process.exit(0);
})();
