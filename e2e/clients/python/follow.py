"""Writes through redis-py's Sentinel client until stdin is closed. See ../README.md for arguments and output."""

import sys
import threading
import time

from redis.sentinel import Sentinel

sentinels, master, password = sys.argv[1:4]
places = [(host, int(port)) for host, port in (place.rsplit(":", 1) for place in sentinels.split(","))]
options = {"socket_timeout": 1, "password": password or None}
client = Sentinel(places, sentinel_kwargs=options, **options).master_for(master)

reader = threading.Thread(target=sys.stdin.read, daemon=True)
reader.start()
number = 0
while reader.is_alive():
    try:
        client.set(f"python:{number}", number)
        print(f"ok {number}", flush=True)
    except Exception as error:  # continue, as a real application would
        print(f"error {number} {type(error).__name__}: {error}", flush=True)
    number += 1
    time.sleep(0.005)
