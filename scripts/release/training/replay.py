"""replay.py PROGRAMS [SCENE...]: replays the recorded workload against the binaries in PROGRAMS, in each deployment mode.

The amount of work is fixed rather than the duration, so a slow host produces the same profile.
"""

import signal
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import recording
from player import Batch, batches, listeners, play
from recording import COPY
from resp import Failure
from servers import PASSWORD, PROXY_OFFSET, Address, Servers, free_port, until

recorded = recording.read()
SHOP = batches(recorded.pop("shop"))
FRAMEWORKS = batches([request for requests in recorded.values() for request in requests])
VISIT = SHOP[:len(SHOP) // 4]
# Data for snapshots, replication and eviction. A fifth of the values are documents of about 1 kB.
ARTICLES = [["SET", f"{COPY}:article:{n}", f"#{20 + n % 70 if n % 5 else 900 + n % 300}.{n}"] for n in range(10_000)]
CATALOGUE = batches(ARTICLES)
BROWSING = batches([["GET", f"{COPY}:article:{n * 7919 % 10_000}"] for n in range(5000)])


def confirmed(load: list[Batch]) -> list[Batch]:
    [(wait, _)] = batches([["WAIT", "1", "1000"]])
    return [(requests + wait, count + 1) if count >= 20 else (requests, count) for requests, count in load]


def proxy_of(cluster: Address) -> Address:
    proxy = replace(cluster, port=cluster.port + PROXY_OFFSET)
    until("the proxy", lambda: proxy.connect().call("DBSIZE"))
    return proxy


def bare(servers: Servers) -> None:
    with servers.node("bare") as node:
        play(node, SHOP, 16)
        with listeners(node):
            play(node, FRAMEWORKS + VISIT, 4)
        node.connect().call("FLUSHALL")


def threads(servers: Servers) -> None:
    with servers.node("threads", "--io-threads 2 --io-threads-always-active yes") as node:
        play(node, VISIT, 12)


def copies(servers: Servers) -> None:
    """Saving, loading, a full resync and an AOF rewrite under load."""
    with servers.node("master") as master:
        play(master, CATALOGUE, 12)
        play(master, SHOP, 1)
        master.connect().call("BGSAVE")
        master.wait_for("rdb_bgsave_in_progress", "0")
    with servers.node("master", "--repl-diskless-sync-delay 0", PASSWORD) as master:
        with servers.node("replica", f"--appendonly yes --replicaof 127.0.0.1 {master.port}", PASSWORD) as replica:
            replica.wait_for("master_link_status", "up")
            master.connect().call("CONFIG", "SET", "appendonly", "yes")
            play(master, confirmed(VISIT), 4)
            master.wait_for("aof_rewrite_in_progress", "0")
            master.connect().call("BGREWRITEAOF")
            play(master, VISIT, 4)
            master.wait_for("aof_rewrite_in_progress", "0")
    with servers.node("master", "--appendonly yes") as master:
        if int(master.connect().call("DBSIZE")[0]) < 100_000:
            raise Failure("the node has not loaded its keys")


def full(servers: Servers) -> None:
    # Each policy replaces most of the cache, and the cache is large enough for its pages to have several keys.
    with servers.node("cache", "--maxmemory 24mb") as node:
        cached = batches([[*request, "EX", "3600"] for request in ARTICLES])
        for policy in ("volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random"):
            node.connect().call("CONFIG", "SET", "maxmemory-policy", policy)
            play(node, (cached if policy.startswith("volatile") else CATALOGUE) + BROWSING, 12)
        if node.connect().info("evicted_keys") == "0":
            raise Failure("the node has evicted nothing")
        node.connect().call("FLUSHALL")
        play(node, batches([[*request, "PX", "200"] for request in ARTICLES]), 6)
        until("the keys to expire", lambda: int(node.connect().call("DBSIZE")[0]) == 0)
    with servers.node("tiering", "--maxmemory 16mb --kv-tiering yes --appendonly yes") as node:
        play(node, VISIT + CATALOGUE + BROWSING, 6)


def shard(servers: Servers) -> None:
    with servers.cluster("async", free_port(), replicasPerShard=1) as master:
        play(master, SHOP, 6)
        play(master, CATALOGUE + BROWSING, 4)
        with listeners(proxy := proxy_of(master)):
            play(proxy, FRAMEWORKS + confirmed(VISIT), 2)


def quorum(servers: Servers) -> None:
    with servers.cluster("quorum", free_port(), replicasPerShard=2, replication={"acknowledge": {"mode": "Quorum"}}, tls={}) as master:
        play(master, VISIT, 8)
        play(proxy_of(master), VISIT, 3)


def shards(servers: Servers) -> None:
    with servers.cluster("shards", free_port(), shards=2, replicasPerShard=0) as node:
        play(proxy_of(node), VISIT + CATALOGUE, 8)
        servers.scale("shards", 3)
        until("slots to move", lambda: int(node.connect().info("kv_stream_bytes_slots_leaving")) > 0)


def sites(servers: Servers) -> None:
    ports = {"eu": free_port(), "us": free_port()}

    def spec(site: str, peer: str) -> dict[str, object]:
        peers = [{"name": peer, "address": f"127.0.0.1:{ports[peer]}", "secretRef": {"name": "shop"}}]
        return {"replicasPerShard": 0, "sites": {"self": site, "mode": "ActiveActive", "primary": "eu", "peers": peers}}

    with servers.cluster("us", ports["us"], **spec("us", "eu")) as us, servers.cluster("eu", ports["eu"], **spec("eu", "us")) as eu:
        def arrives(key: str) -> None:
            until("the primary site to take writes", lambda: eu.connect().call("RPUSH", key, 1))
            until("a write at the other site", lambda: us.connect().call("LRANGE", key, 0, 0))

        arrives("first")
        play(eu, VISIT, 3)
        arrives("last")


SCENES = {scene.__name__: scene for scene in (bare, threads, copies, full, shard, quorum, shards, sites)}


def main(programs: str, *names: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped too
    for name in names or SCENES:
        print(name, flush=True)
        started = time.monotonic()
        with tempfile.TemporaryDirectory() as folder:
            try:
                SCENES[name](Servers(Path(programs).resolve(), Path(folder)))
            except (OSError, Failure) as error:
                sys.exit(f"replay: {name}: {error}")
        print(f"  {time.monotonic() - started:.1f} s")


if __name__ == "__main__":
    if len(sys.argv) < 2 or set(sys.argv[2:]) - set(SCENES):
        sys.exit(f"{__doc__}The scenes: {', '.join(SCENES)}")
    main(*sys.argv[1:])
