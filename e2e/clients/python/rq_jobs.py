"""Runs jobs on an RQ worker until stdin is closed. See ../README.md for arguments and output."""

import os
import sys
from datetime import timedelta

from redis import Redis
from rq import Queue, Retry, Worker, get_current_job
from rq.job import Job

import rounds

connection = Redis.from_url(rounds.url)
queues = [Queue(name, connection=connection) for name in ("default", "mail")]
taken: dict[int, str] = {}


def answer(number: int) -> int:
    if number % 10 == 5 and get_current_job().retries_left:
        raise RuntimeError("the first attempt fails")
    return number


def use(number: int) -> None:
    worker.supervise()
    # On a slow host, late jobs would otherwise accumulate and delay all later ones.
    rounds.until(lambda: all(queue.is_empty() for queue in queues))
    queue = queues[number % len(queues)]
    if number % 10 == 0:
        job = queue.enqueue_in(timedelta(seconds=1), "rq_jobs.answer", number)
    elif number % 10 == 3:
        job = queue.enqueue("rq_jobs.answer", number, depends_on=queues[0].enqueue("rq_jobs.answer", 0))
    else:
        job = queue.enqueue("rq_jobs.answer", number, retry=Retry(max=1))
    taken[number] = job.id
    # A disconnected scheduler takes minutes to recover, so wait only for the first delayed job.
    if number % 10 == 0 and number > 10:
        return
    rounds.until(lambda: job.return_value(refresh=True) is not None)
    rounds.expect(job.return_value(), number)


if __name__ == "__main__":
    if sys.argv[4:] == ["work"]:
        import rq_jobs  # noqa: F401 (avoids importing it for every job)

        os.register_at_fork(after_in_child=rounds.end_with_parent)
        Worker(queues, connection=connection).work(with_scheduler=True, logging_level="CRITICAL")
        sys.exit()
    worker = rounds.Worker(*sys.argv, "work")
    done = set(rounds.count(use))
    worker.kill()  # RQ's graceful shutdown can take a minute, even with Redis
    for number, job in zip(taken, Job.fetch_many(taken.values(), connection=connection)):
        if job is None or (number in done and number % 10 and job.return_value() != number):
            rounds.say(f"lost {number} {job and job.get_status()}")
