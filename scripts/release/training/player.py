"""Sends recorded requests on several connections, singly and in pipelines."""

import itertools
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import recording
from recording import COPY, Request
from resp import Connection, Failure, encode
from servers import Address

# Pipelined requests and their count.
Batch = tuple[bytes, int]

DEPTHS = [1] * 12 + [2, 3, 5, 10, 10, 20, 20, 30, 50, 100]
MOST_ERRORS = 0.01
copy_numbers = itertools.count(1000)


def batches(requests: list[Request]) -> list[Batch]:
    """Transactions are never split, so the replay can stop after any batch."""
    depths = itertools.cycle(DEPTHS)
    made, pending, depth, in_transaction = [], [], next(depths), False
    for request in requests:
        pending.append(encode(recording.expand(request)))
        in_transaction = {"MULTI": True, "EXEC": False, "DISCARD": False}.get(request[0].upper(), in_transaction)
        if (len(pending) >= depth and not in_transaction) or request is requests[-1]:
            made.append((b"".join(pending), len(pending)))
            pending, depth = [], next(depths)
    return made


def play(address: Address, load: list[Batch], copies: int) -> None:
    """Each copy has its own connection and keys. Every third copy uses RESP3."""
    clients = [(address.connect(), b"%d" % next(copy_numbers)) for _ in range(copies)]
    for client, number in clients[1::3]:
        client.call("HELLO", 3, "SETNAME", number)
    errors, mark = [], COPY.encode()
    for requests, count in load:
        for client, number in clients:
            client.socket.sendall(requests.replace(mark, number))
        for client, _ in clients:
            errors += client.skip(count)
    sent = copies * sum(count for _, count in load)
    print(f"  {sent} requests, {len(errors)} errors", flush=True)
    if len(errors) > sent * MOST_ERRORS:
        raise Failure(f"too many errors, most often {Counter(errors).most_common(5)}")


@contextmanager
def listeners(address: Address) -> Iterator[None]:
    """Clients that wait for what the shop sends: subscribers, blocked workers, and a client-side cache."""
    def listen(connection: Connection, requests: str) -> None:
        with suppress(OSError, Failure):  # the connection is shut down
            while True:
                for request in requests.split(";"):
                    connection.call(*request.split())
                while "SUBSCRIBE" in requests:
                    connection.read()

    jobs = [
        "SUBSCRIBE news:0 news:1",
        "HELLO 3; CLIENT TRACKING ON BCAST PREFIX all:sold; PSUBSCRIBE news:[12]*",
        "BRPOP all:parcels 1",
        "XREAD BLOCK 1000 STREAMS all:audit $",
    ]
    connections = [address.connect() for _ in jobs]
    for connection, job in zip(connections, jobs):
        threading.Thread(target=listen, args=(connection, job), daemon=True).start()
    yield
    for connection in connections:
        connection.socket.shutdown(socket.SHUT_RDWR)
