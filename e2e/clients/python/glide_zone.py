"""Writes a key and reads ten through Valkey GLIDE, which prefers the zone KV_ZONE. See ../README.md."""

import asyncio
import os
import sys
import threading

from glide import (
    GlideClusterClient,
    GlideClusterClientConfiguration,
    GlideError,
    Logger,
    LogLevel,
    NodeAddress,
    PeriodicChecksManualInterval,
    ReadFrom,
    ServerCredentials,
)


async def main() -> None:
    addresses, _, password = sys.argv[1:4]
    Logger.set_logger_config(LogLevel.OFF)  # GLIDE logs to standard output
    seeds = [NodeAddress(host, int(port)) for host, port in (one.rsplit(":", 1) for one in addresses.split(","))]
    client = await GlideClusterClient.create(
        GlideClusterClientConfiguration(
            seeds,
            credentials=ServerCredentials(password) if password else None,
            read_from=ReadFrom.AZ_AFFINITY_REPLICAS_AND_PRIMARY,
            client_az=os.environ["KV_ZONE"],
            periodic_checks=PeriodicChecksManualInterval(5),
            request_timeout=2000,
        )
    )
    reader = threading.Thread(target=sys.stdin.read, daemon=True)
    reader.start()
    number = 0
    while reader.is_alive():
        number += 1
        try:
            await client.set(f"glide_zone:{number}", str(number))
            for earlier in range(number - 10, number):
                await client.get(f"glide_zone:{earlier}")
            print(f"ok {number}", flush=True)
        except GlideError as error:  # continue, as a real application would
            print(f"error {number} {type(error).__name__}: {' '.join(str(error).splitlines())}", flush=True)
        await asyncio.sleep(0.02)
    await client.close()


asyncio.run(main())
