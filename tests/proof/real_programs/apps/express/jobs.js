// `records.py` of the test describes the keys in Redis.
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Worker } = require("bullmq");
const Redis = require("ioredis");

const version = readFileSync("version.txt", "utf8");
const alloc = process.env.MILL_ALLOC;
const connection = new Redis(process.env.REDIS_URL, { maxRetriesPerRequest: null });

function record(kind, job) {
  return connection.rpush("records", JSON.stringify([kind, job.name, version, alloc, Date.now() / 1000]));
}

async function runJob(job) {
  await record("start", job);
  while (await connection.exists(`hold:${alloc}`)) await sleep(200);
  await sleep(3000);
  await record("end", job);
}

function startWorker(closeServer = () => {}) {
  const worker = new Worker("jobs", runJob, { connection });
  process.once("SIGTERM", async () => {
    console.log("shutdown started");
    await Promise.all([worker.close(), closeServer()]);
    console.log("shutdown complete");
    process.exit(0);
  });
}

module.exports = { alloc, connection, startWorker, version };
