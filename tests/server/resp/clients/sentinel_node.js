// Writes through a Sentinel client of Node.js, and prints the number of each write that was acknowledged.
//
//     node tests/server/resp/clients/sentinel_node.js ioredis|redis PORT...     # the Redis ports of all nodes

"use strict";

const [library, ...ports] = process.argv.slice(2);
const nodes = ports.map((port) => ({ host: "127.0.0.1", port: Number(port) }));

async function connect() {
  if (library === "ioredis") {
    const Redis = require("ioredis");
    return new Redis({ sentinels: nodes, name: "mymaster" });
  }
  const { createSentinel } = require("redis");
  return createSentinel({ name: "mymaster", sentinelRootNodes: nodes });
}

async function main() {
  const client = await connect();
  client.on("error", (error) => console.error(String(error)));
  if (library === "redis") await client.connect();
  for (let number = 1; ; number++) {
    try {
      await client.set(`followed:${number}`, String(number));
      console.log(number);
    } catch (error) {
      console.error(String(error));
      await new Promise((resolve) => setTimeout(resolve, 20));
    }
  }
}

main();
