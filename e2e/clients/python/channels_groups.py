"""Sends messages to groups of Django Channels until stdin is closed. See ../README.md for arguments and output."""

import asyncio

from channels_redis.core import RedisChannelLayer
from redis import Redis

import rounds

# Each layer simulates a server with one consumer channel.
layers = [RedisChannelLayer(hosts=[rounds.url]) for _ in range(3)]


async def receive(layer: RedisChannelLayer, channel: str, text: str) -> None:
    """Waits for a message. Messages from failed rounds may arrive first."""
    async with asyncio.timeout(rounds.ANSWER_WITHIN):
        while (await layer.receive(channel))["text"] != text:
            pass


async def tell_room(number: int, text: str) -> None:
    await layers[0].group_send(f"room.{number}", {"type": "chat", "text": text})
    for layer, channel in consumers:
        await receive(layer, channel, text)


async def use(number: int) -> None:
    for layer, channel in consumers:
        await layer.group_add(f"room.{number}", channel)
    await tell_room(number, f"hello {number}")
    await layers[0].send("thumbnails", {"type": "resize", "text": str(number)})
    await receive(layers[1], "thumbnails", str(number))


async def judge(done: list[int]) -> None:
    for number in done:
        try:
            await tell_room(number, f"goodbye {number}")
        except TimeoutError:
            rounds.say(f"lost {number} the group lacks a member")
    await layers[0].flush()
    rounds.expect(Redis.from_url(rounds.url).keys("asgi*"), [])


with asyncio.Runner() as runner:
    consumers = [(layer, runner.run(layer.new_channel())) for layer in layers]
    runner.run(judge(rounds.count(lambda number: runner.run(use(number)))))
