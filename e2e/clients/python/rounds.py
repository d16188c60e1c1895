"""Argument parsing, the main loop and worker supervision shared by the framework clients. See ../README.md."""

import ctypes
import faulthandler
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable

ANSWER_WITHIN = 3

addresses, master, password = sys.argv[1:4]
login = f":{password}@" if password else ""
url = f"redis://{login}{addresses}"


def say(line: str) -> None:
    print(" ".join(line.splitlines()), flush=True)


def count(use: Callable[[int], None]) -> list[int]:
    """Calls `use` with 1, 2 and so on until stdin is closed. Returns the numbers for which it succeeded."""
    reader = threading.Thread(target=sys.stdin.read, daemon=True)
    reader.start()
    number, done = 0, []
    while reader.is_alive():
        number += 1
        try:
            use(number)
            done.append(number)
            say(f"ok {number}")
        except Exception as error:  # continue, as a real application would
            name = type(error).__name__  # each library has its own timeout class
            say(f"{'late' if 'Timeout' in name else 'error'} {number} {name}: {error}")
        time.sleep(0.02)
    faulthandler.dump_traceback_later(50)  # shows where a client hangs, before the test gives up on it
    return done


def expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise ValueError(f"found {found!r}, not {wanted!r}")


def until(is_answered: Callable[[], bool]) -> None:
    deadline = time.monotonic() + ANSWER_WITHIN
    while not is_answered():
        if time.monotonic() > deadline:
            raise TimeoutError("no answer")
        time.sleep(0.02)


def end_with_parent() -> None:
    """Ensures that this process is killed when its parent exits for any reason."""
    pr_set_pdeathsig = 1
    ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)


class Worker:
    """A supervised Python process. With any Redis server, a worker may exit if it is disconnected during a job."""

    def __init__(self, *arguments: str) -> None:
        self.command = [sys.executable, "-W", "ignore", *arguments]
        self.process = self.start()

    def start(self) -> "subprocess.Popen[bytes]":
        return subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=sys.stderr, preexec_fn=end_with_parent)

    def supervise(self) -> None:
        """If the worker has exited, restarts it and raises an error."""
        if (status := self.process.poll()) is not None:
            self.process = self.start()
            raise ChildProcessError(f"the worker ended with {status}")

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
