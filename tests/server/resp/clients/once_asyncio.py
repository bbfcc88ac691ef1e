"""Counts in several ways through redis.asyncio with default settings, and fails at any error, gap or repeat.

python tests/server/resp/clients/once_asyncio.py URL     # prints each number that all ways have reached
"""

import asyncio
import itertools
import sys

import redis.asyncio

PAUSE_S = 0.02


async def main(url):
    client = redis.asyncio.from_url(url)
    script = client.register_script("return redis.call('incr', KEYS[1])")
    subscriber = client.pubsub()
    await subscriber.subscribe("channel")
    await subscriber.get_message(timeout=30)

    async def pipeline(key, is_transaction):
        before, after = await client.pipeline(is_transaction).get(key).incr(key).execute()
        assert int(before or 0) + 1 == after, (key, before, after)
        return after

    async def pop():
        while (popped := await client.brpop("list", 1)) is None:
            pass
        return popped[1]

    async def receive():
        while (message := await subscriber.get_message(timeout=1)) is None:
            pass
        return message["data"]

    for number in itertools.count(1):
        *counts, _, _ = await asyncio.gather(
            client.incr("plain"),
            script(["script"]),
            pipeline("pipeline", is_transaction=False),
            pipeline("transaction", is_transaction=True),
            pop(),
            receive(),
            client.lpush("list", number),
            client.publish("channel", number),
        )
        assert [int(count) for count in counts] == [number] * 6, (number, counts)
        print(number, flush=True)
        await asyncio.sleep(PAUSE_S)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
