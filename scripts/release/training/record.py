"""record.py PROGRAMS: records the training workload, using the kv-node in the PROGRAMS directory.

It runs shop.py, and applications of e2e/clients under MONITOR. Library scripts are recorded as the commands that they ran.
Values are reduced to their length, because they contain paths and names from the host.
"""

import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import recording
import shop
from recording import COPY, Request
from resp import PATIENCE, Connection, Failure
from servers import Address, Servers

INSTALL = Path(__file__).resolve().parents[3] / "e2e/clients/install"
APPLICATIONS = {
    "python": "celery_jobs rq_jobs arq_jobs dramatiq_jobs django_cache django_builtin_cache cacheops_queries channels_groups",
    "node": "bullmq_jobs bull_jobs socketio_rooms",
}
ROUNDS = 20
# Applications are replayed concurrently, on one connection each. These commands would block the
# connection, change its state, or touch other applications' keys.
LEFT_OUT = re.compile(rb"EVAL.*|SCRIPT|FCALL.*|FUNCTION|AUTH|HELLO|CLIENT|SELECT|QUIT|INFO|.*SUBSCRIBE|FLUSH.*|KEYS|B[LRZ].*|XREAD.*", re.I)
HARMLESS = re.compile(rb"[\w*$~=+(.:-]{0,24}")


def run(language: str, program: str, node: Address) -> None:
    command = subprocess.check_output([str(INSTALL), language, program], text=True).splitlines()
    with subprocess.Popen([*command, f"127.0.0.1:{node.port}", "", ""], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout
        done = sum(child.stdout.readline().startswith(b"ok") for _ in range(ROUNDS))
        child.communicate(timeout=PATIENCE)
    if done < ROUNDS / 2:
        raise Failure(f"{program} has done only {done} of {ROUNDS} rounds")


def monitored(monitor: Connection) -> Iterator[list[bytes]]:
    """The commands up to `ECHO end`, each transaction in one piece."""
    transactions: dict[bytes, list[list[bytes]]] = {}
    while not (line := monitor.read()[0]).endswith(b'"ECHO" "end"'):
        client = line.split()[2]
        words = [word.decode("unicode_escape").encode("latin-1") for word in re.findall(rb'"((?:[^"\\]|\\.)*)"', line)]
        if LEFT_OUT.fullmatch(words[0]):
            continue
        if words[0].upper() == b"MULTI":
            transactions[client] = []
        if client not in transactions:
            yield words
            continue
        transactions[client].append(words)
        if words[0].upper() in (b"EXEC", b"DISCARD"):
            yield from transactions.pop(client)


def keys_of(words: list[bytes], node: Connection) -> list[bytes]:
    try:
        return node.call("COMMAND", "GETKEYS", *words)
    except Failure:  # the command has no keys
        return []


def record_application(language: str, program: str, node: Address) -> Iterator[Request]:
    monitor, control = node.connect(), node.connect()
    control.call("FLUSHALL")
    monitor.call("MONITOR")
    run(language, program, node)
    control.call("ECHO", "end")
    host = socket.gethostname()
    texts: dict[bytes, int] = {}

    def anonymous(word: bytes, is_key: bool) -> str:
        if is_key:
            return f"{COPY}:" + re.sub(r"[^!-~]", "_", word.decode("latin-1").replace(host, "host"))
        if HARMLESS.fullmatch(word) and host.encode() not in word:
            return word.decode()
        return f"#{len(word)}.{texts.setdefault(word, len(texts))}"

    for words in list(monitored(monitor)):
        keys = keys_of(words, control)
        yield [anonymous(word, word in keys) for word in words]


def record_shop(node: Address) -> Iterator[Request]:
    client, control = node.connect(), node.connect()
    for request in shop.requests():
        words = [word.replace(COPY.encode(), b"1000") for word in recording.expand(request)]
        client.send(*words)
        if errors := client.skip(1):
            raise Failure(f"{request}: {errors}")
        keys = keys_of(words, control)
        yield [f"{COPY}:{word}" if word.encode() in keys and not word.startswith("all:") else word for word in request]


def main(programs: str) -> None:
    with tempfile.TemporaryDirectory() as folder, Servers(Path(programs).resolve(), Path(folder)).node("node") as node:
        applications = {"shop": list(record_shop(node))}
        for language, names in APPLICATIONS.items():
            applications |= {name: list(record_application(language, name, node)) for name in names.split()}
    recording.write(applications)
    for name, requests in applications.items():
        print(f"{name}: {len(requests)} requests")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
