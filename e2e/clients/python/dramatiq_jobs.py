"""Runs messages on a Dramatiq worker until stdin is closed. See ../README.md for arguments and output."""

import logging

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

import rounds

logging.getLogger("dramatiq").setLevel(logging.CRITICAL)
broker = RedisBroker(url=rounds.url)
broker.add_middleware(Results(backend=RedisBackend(url=rounds.url)))
dramatiq.set_broker(broker)
taken: dict[int, dramatiq.Message] = {}
attempted: set[int] = set()


@dramatiq.actor(store_results=True, min_backoff=10, max_backoff=100)
def answer(number: int) -> int:
    is_first = number not in attempted
    attempted.add(number)
    if number % 10 == 5 and is_first:
        raise RuntimeError("the first attempt fails")
    return number


def use(number: int) -> None:
    # By default, one request in a thousand runs KEYS in a script to find dead workers' messages.
    # Force this every tenth round.
    chance = broker.maintenance_chance
    if number % 10 == 3:
        broker.maintenance_chance = 1_000_000
    try:
        taken[number] = answer.send_with_options(args=(number,), delay=None if number % 10 else 50)
    finally:
        broker.maintenance_chance = chance
    rounds.expect(taken[number].get_result(block=True, timeout=rounds.ANSWER_WITHIN * 1000), number)


worker = dramatiq.Worker(broker)
worker.start()
done = set(rounds.count(use))
worker.stop()
waiting = {
    dramatiq.Message.decode(message).args[0]
    for queue in ("default", "default.DQ")
    for message in broker.client.hvals(f"dramatiq:{queue}.msgs")
}
for number, message in taken.items():
    try:
        if number in done:
            rounds.expect(message.get_result(), number)
        else:
            rounds.expect(number in attempted or number in waiting, True)
    except (ValueError, dramatiq.results.ResultMissing) as error:
        rounds.say(f"lost {number} {type(error).__name__}: {error}")
