#!/bin/sh
# Fills the Redis on the given port of this machine with streams that use what 8.6 and 8.8 have added, and saves it.
set -eu
port=$1
r() { redis-cli -p "$port" "$@" >/dev/null; }
r FLUSHALL
r XADD plain 1-1 a 1
r XADD events 1-1 a 1
r XADD events 2-1 b 2
r XGROUP CREATE events group 0
r XREADGROUP GROUP group worker STREAMS events '>'
r XNACK events group FAIL IDS 1 1-1 # an error before 8.8
r XADD events IDMP producer once '*' c 3
r -n 1 SET behind streams
r SAVE
