"""Writes through redis-py's cluster client until stdin is closed. See ../README.md for arguments and output."""

import os
import sys
import threading
import time

from redis.backoff import ConstantBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.retry import Retry

addresses, _, password = sys.argv[1:4]
places = [ClusterNode(host, int(port)) for host, port in (address.rsplit(":", 1) for address in addresses.split(","))]
tls = {"ssl": True, "ssl_ca_certs": os.environ["KV_CA_FILE"]} if "KV_CA_FILE" in os.environ else {}
patience = {"retry": Retry(ConstantBackoff(0.2), 100)} if "KV_PATIENT" in os.environ else {}
client = RedisCluster(startup_nodes=places, username=os.getenv("KV_USER"), password=password or None, **tls, **patience)
# redis-py loads the system CAs for each new connection. Too many threads would starve the nodes of
# CPU.
threads = threading.Semaphore(2 if tls else sys.maxsize)


def write(number: int) -> None:
    try:
        client.set(f"redis_py_cluster:{number}", number)
        print(f"ok {number}\n", end="", flush=True)
    except Exception as error:  # continue, as a real application would
        print(f"error {number} {type(error).__name__}: {error}\n", end="", flush=True)
    threads.release()


# Each write runs in its own thread, like a web request, so a blocked write does not delay others.
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
number = 0
while True:
    threads.acquire()
    threading.Thread(target=write, args=(number,), daemon=True).start()
    number += 1
    time.sleep(0.02)
