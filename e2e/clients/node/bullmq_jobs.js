// Runs jobs on a BullMQ worker until stdin is closed. See ../README.md for arguments and output.
"use strict";

const { Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");
const { ANSWER_WITHIN_MS, addresses, count, master, password, pause } = require("./rounds");

const LAST_ANSWER_WITHIN_MS = 20000;
// A job fails and is retried if its worker is redirected to another node.
const ATTEMPTS = 10;

const places = addresses.split(",").map((address) => {
  const at = address.lastIndexOf(":");
  return { host: address.slice(0, at), port: Number(address.slice(at + 1)) };
});
const where = master ? { sentinels: places, name: master, sentinelPassword: password || undefined } : places[0];
const connect = () => {
  const connection = new Redis({ ...where, password: password || undefined, maxRetriesPerRequest: null });
  connection.on("error", () => {}); // reconnects automatically
  return connection;
};

const queue = new Queue("jobs", { connection: connect() });
const events = new QueueEvents("jobs", { connection: connect() });
// Timeouts for retrying a job whose worker lost its connection.
const patience = { lockDuration: 3000, stalledInterval: 1000, maxStalledCount: 10 };
const answer = async ({ data: { number }, attemptsMade }) => {
  if (number % 10 === 5 && attemptsMade === 0) throw new Error("the first attempt fails");
  return number;
};
const worker = new Worker("jobs", answer, { connection: connect(), ...patience });
for (const part of [queue, events, worker]) part.on("error", () => {});

// Reports accepted jobs that never produced a result.
const judge = async (jobs) => {
  const until = Date.now() + LAST_ANSWER_WITHIN_MS;
  for (const [number, id] of jobs) {
    let job = await queue.getJob(id);
    while (job && !job.finishedOn && Date.now() < until) {
      await pause(50);
      job = await queue.getJob(id);
    }
    if (job?.returnvalue !== number) console.log(`lost ${number} ${job ? `${await job.getState()}: ${job.returnvalue}` : "no such job"}`);
  }
};

(async () => {
  const jobs = new Map();
  await count(async (number) => {
    const job = await queue.add("answer", { number }, { attempts: ATTEMPTS, priority: number % 3, delay: number % 10 ? 0 : 20 });
    jobs.set(number, job.id);
    await job.waitUntilFinished(events, ANSWER_WITHIN_MS);
  });
  await judge(jobs);
  process.exit(0);
})();
