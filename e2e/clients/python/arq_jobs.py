"""Runs jobs on an arq worker until stdin is closed. See ../README.md for arguments and output."""

import asyncio
import sys
from typing import Any

from arq import Retry, create_pool, run_worker
from arq.connections import RedisSettings
from arq.jobs import Job, JobStatus

import rounds

settings = RedisSettings.from_dsn(rounds.url)
taken: dict[int, Job] = {}


async def answer(context: dict[str, Any], number: int) -> int:
    if number % 10 == 5 and context["job_try"] == 1:
        raise Retry()
    return number


async def use(number: int) -> None:
    worker.supervise()
    options = {"_job_id": f"answer-{number}", "_defer_by": None if number % 10 else 0.1}
    # arq treats a failed WATCH as a duplicate job, even if a crash caused the failure.
    job = await pool.enqueue_job("answer", number, **options) or await pool.enqueue_job("answer", number, **options)
    if job is None:
        raise RuntimeError("the job was not taken")
    taken[number] = job
    rounds.expect(await pool.enqueue_job("answer", number, _job_id=job.job_id), None)
    rounds.expect(await job.result(timeout=rounds.ANSWER_WITHIN, poll_delay=0.05), number)


async def judge(done: set[int]) -> None:
    for number, job in taken.items():
        status = await job.status()
        if status == JobStatus.not_found or (number in done and status != JobStatus.complete):
            rounds.say(f"lost {number} {status}")
    await pool.aclose()


if sys.argv[4:] == ["work"]:
    run_worker({"functions": [answer], "redis_settings": settings})
else:
    with asyncio.Runner() as runner:
        pool = runner.run(create_pool(settings))
        worker = rounds.Worker(*sys.argv, "work")
        done = rounds.count(lambda number: runner.run(use(number)))
        worker.stop()
        runner.run(judge(set(done)))
