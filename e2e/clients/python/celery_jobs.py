"""Runs addition tasks on a Celery worker until stdin is closed. See ../README.md for arguments and output."""

import sys

from celery import Celery, chord
from celery.result import AsyncResult

import rounds

QUEUES = ("celery", "reports")
CHORD_EVERY = 10

scheme = "sentinel" if rounds.master else "redis"
url = ";".join(f"{scheme}://{rounds.login}{address}/0" for address in rounds.addresses.split(","))
options = {"master_name": rounds.master, "sentinel_kwargs": {"password": rounds.password or None}} if rounds.master else {}

app = Celery("jobs", broker=url, backend=url)
app.conf.broker_transport_options = options
app.conf.result_backend_transport_options = options
answered: dict[int, str] = {}


@app.task(name="add")
def add(one: int, other: int) -> int:
    return one + other


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


def queue(number: int) -> AsyncResult:
    """Queues the work for a number, whose result is to be `wanted(number)`."""
    where = {"queue": QUEUES[number % len(QUEUES)], "priority": number % 10}
    if number % CHORD_EVERY:
        return add.apply_async((number - 1, 1), countdown=0.05 if number % 10 == 5 else None, **where)
    return chord([add.s(number, part).set(**where) for part in (-1, 0, 1)], total.s().set(**where))()


def wanted(number: int) -> int:
    return number if number % CHORD_EVERY else 3 * number


def use(number: int) -> None:
    worker.supervise()
    job = queue(number)
    rounds.expect(job.get(timeout=rounds.ANSWER_WITHIN), wanted(number))
    answered[number] = job.id
    if number % 10 == 3 and not app.control.ping(timeout=rounds.ANSWER_WITHIN, limit=1):
        raise TimeoutError("no worker answers a ping")


if sys.argv[4:] == ["work"]:
    app.worker_main(["--quiet", "worker", "--queues", ",".join(QUEUES), "--pool", "threads", "--concurrency", "2", "--loglevel", "ERROR"])
else:
    worker = rounds.Worker(*sys.argv, "work")
    rounds.count(use)
    for number, job in answered.items():
        if (kept := app.AsyncResult(job).result) != wanted(number):
            rounds.say(f"lost {number} {kept}")
    worker.kill()
