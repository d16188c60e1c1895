"""A connection to a server on loopback."""

import socket
import ssl
from collections.abc import Sequence

PATIENCE = 60


class Failure(Exception):
    """A server behaved unexpectedly during training."""


def encode(arguments: Sequence[bytes]) -> bytes:
    return b"*%d\r\n" % len(arguments) + b"".join([b"$%d\r\n%b\r\n" % (len(argument), argument) for argument in arguments])


class Connection:
    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket)
        self.input = self.socket.makefile("rb", 1 << 16)

    def send(self, *words: object) -> None:
        self.socket.sendall(encode([word if isinstance(word, bytes) else str(word).encode() for word in words]))

    def call(self, *words: object) -> list[bytes]:
        self.send(*words)
        return self.read()

    def read(self) -> list[bytes]:
        """The strings and numbers of one reply, without its structure."""
        line = self.input.readline()
        kind, rest = line[:1], line[1:-2]
        if kind in (b"", b"-"):
            raise Failure(rest.decode() or "the server has closed the connection")
        if kind in b"*~>%":
            return [part for _ in range(int(rest) * (2 if kind == b"%" else 1)) for part in self.read()]
        if kind in b"$=":
            return [] if rest == b"-1" else [self.input.read(int(rest) + 2)[:-2]]
        return [rest]

    def skip(self, replies: int) -> list[bytes]:
        """Reads replies, and returns the errors in them. Most of the replay's own time goes here."""
        readline, read, errors = self.input.readline, self.input.read, []
        while replies:
            replies -= 1
            if not (line := readline()):
                raise Failure("the server has closed the connection")
            kind = line[0]
            if kind in b"$=":
                if (length := int(line[1:])) >= 0:
                    read(length + 2)
            elif kind in b"+:":
                pass
            elif kind in b"*~":
                replies += max(int(line[1:]), 0)
            elif kind in b"%":
                replies += 2 * int(line[1:])
            elif kind in b">":  # push messages do not count as replies
                replies += int(line[1:]) + 1
            elif kind in b"-":
                errors.append(line[1:-2])
        return errors

    def info(self, field: str) -> str:
        return self.call("INFO")[0].decode().partition(f"\n{field}:")[2].partition("\r")[0]
