const { setTimeout: sleep } = require("node:timers/promises");
const { Queue } = require("bullmq");
const express = require("express");
const { alloc, connection, startWorker, version } = require("./jobs");

const app = express();
const queue = new Queue("jobs", { connection });
const hasFault = (fault) => connection.exists(`fault:${version}:${fault}`);

app.get("/", (request, response) => response.sendStatus(200));

app.post("/work", async (request, response) => {
  if (await hasFault("requests")) return response.status(500).send(`${version} ${alloc}`);
  if (request.query.job) await queue.add(request.query.job, {});
  await sleep(request.query.seconds * 1000);
  response.send(`${version} ${alloc}`);
});

async function main() {
  if (await hasFault("start")) {
    await sleep(10000);
    throw new Error("this version cannot start");
  }
  const server = app.listen(process.env.PORT);
  startWorker(() => new Promise((resolve) => server.close(resolve)));
}

main();
