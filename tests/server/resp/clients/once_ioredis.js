// Counts in several ways through ioredis with default settings, and fails at any error, reconnection, gap or repeat.
//
//     node tests/server/resp/clients/once_ioredis.js URL     # prints each number that all ways have reached

"use strict";

const assert = require("node:assert");
const { on } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");

const PAUSE_MS = 20;

function connect() {
  const client = new Redis(process.argv[2]);
  client.on("error", assert.ifError);
  client.on("close", () => assert.fail("a connection was closed"));
  return client;
}

async function increment(batch, key) {
  const [[readError, before], [writeError, after]] = await batch.get(key).incr(key).exec();
  assert.ifError(readError ?? writeError);
  assert.equal(Number(before) + 1, after);
  return after;
}

async function main() {
  const [client, consumer, subscriber] = [connect(), connect(), connect()];
  client.defineCommand("count", { numberOfKeys: 1, lua: "return redis.call('incr', KEYS[1])" });
  const messages = on(subscriber, "message");
  await subscriber.subscribe("channel");
  for (let number = 1; ; number++) {
    const replies = await Promise.all([
      client.incr("plain"),
      client.count("script"),
      increment(client.pipeline(), "pipeline"),
      increment(client.multi(), "transaction"),
      consumer.brpop("list", 0).then(([, element]) => element),
      messages.next().then(({ value: [, message] }) => message),
      client.lpush("list", number),
      client.publish("channel", number),
    ]);
    assert.deepStrictEqual(replies.slice(0, 6).map(Number), Array(6).fill(number));
    console.log(number);
    await sleep(PAUSE_MS);
  }
}

main();
