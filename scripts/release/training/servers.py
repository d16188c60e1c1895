"""Starts nodes and local clusters on loopback, and stops them with SIGTERM, because profiles are written only on a clean exit."""

import json
import os
import random
import secrets
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from resp import PATIENCE, Connection, Failure

PASSWORD = secrets.token_hex(16)
PROXY_OFFSET = 4500
# These ports and their offsets are below the ephemeral port range.
unused_ports = random.sample(range(24000, 25500, 10), 150)


@dataclass(frozen=True)
class Address:
    port: int
    password: str = ""
    authority: Path | None = None

    def connect(self) -> Connection:
        tls = None
        if self.authority:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname = False
            tls.load_verify_locations(self.authority)
        connection = Connection(self.port, tls)
        if self.password:
            connection.call("AUTH", self.password)
        return connection

    def wait_for(self, field: str, value: str) -> None:
        until(f"{field}:{value} on port {self.port}", lambda: self.connect().info(field) == value)


def until(what: str, holds: Callable[[], object]) -> None:
    deadline, last = time.monotonic() + PATIENCE, ""
    while time.monotonic() < deadline:
        try:
            if holds():
                return
        except (OSError, Failure) as error:
            last = f": {error}"
        time.sleep(0.05)
    raise Failure(f"waited {PATIENCE} s for {what}{last}")


def free_port() -> int:
    """Returns a base port for which all ports of a small local cluster are free."""
    while unused_ports:
        base = unused_ports.pop()
        with suppress(OSError):
            for port in (base + offset + node for offset in (0, 1500, 3000, PROXY_OFFSET) for node in range(4)):
                socket.create_server(("127.0.0.1", port)).close()
            return base
    raise Failure("no port is free")


@dataclass(frozen=True)
class Servers:
    programs: Path
    folder: Path

    @contextmanager
    def process(self, name: str, program: str, *arguments: object) -> Iterator[None]:
        log = self.folder / f"{name}.log"
        environment = {variable: value for variable, value in os.environ.items() if not variable.startswith(("KV_", "KUBERNETES_"))}
        with log.open("w") as output:
            command = [str(word) for word in (self.programs / program, *arguments)]
            child = subprocess.Popen(command, cwd=self.folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            yield
        except (OSError, Failure) as error:
            raise Failure(f"{error}\nThe log of {name} ends with:\n{log.read_text()[-1000:]}") from error
        finally:
            child.terminate()
            with suppress(subprocess.TimeoutExpired):
                child.wait(PATIENCE)
            child.kill()
        if child.wait() != 0:
            raise Failure(f"{name} ended with {child.returncode}:\n{log.read_text()[-1000:]}")

    @contextmanager
    def node(self, name: str, options: str = "", password: str = "") -> Iterator[Address]:
        """Starts a node, reusing the files of any earlier node with the same name."""
        (self.folder / name).mkdir(exist_ok=True)
        address = Address(free_port(), password)
        login = ["--requirepass", password, "--masterauth", password] if password else []
        place = ["--bind", "127.0.0.1", "--port", address.port, "--dir", self.folder / name]
        with self.process(name, "kv-node", *place, "--save", "", "--io-threads", 1, *login, *options.split()):
            address.wait_for("loading", "0")
            yield address

    def scale(self, name: str, shards: int) -> None:
        """Changes a cluster's shard count."""
        command = [str(self.programs / "kv-operator"), "local", "scale", "--dir", name, "--shards", str(shards)]
        subprocess.run(command, cwd=self.folder, stdout=subprocess.DEVNULL, check=True)

    @contextmanager
    def cluster(self, name: str, port: int, **spec: object) -> Iterator[Address]:
        """A cluster with volumes and a password. The address is that of its first node."""
        spec = {"shards": 1, "storage": {"volume": {"size": "2Gi"}}, "auth": {"secretRef": {"name": "shop"}}, **spec}
        objects = [
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "shop"}, "stringData": {"password": PASSWORD}},
            {"apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "metadata": {"name": "shop"}, "spec": spec},
        ]
        file = self.folder / f"{name}.yaml"
        file.write_text("\n---\n".join(map(json.dumps, objects)))
        with self.process(name, "kv-operator", "local", "up", "--dir", name, "--base-port", port, "--file", file):
            until(f"the cluster {name}", lambda: "shop is ready" in (self.folder / f"{name}.log").read_text())
            yield Address(port, PASSWORD, self.folder / name / "secrets/shop-ca/ca.crt" if "tls" in spec else None)
