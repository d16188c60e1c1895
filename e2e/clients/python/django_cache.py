"""Uses Django's cache through django-redis until stdin is closed. See ../README.md for arguments and output."""

from django.conf import settings
from django.core.cache import cache

import rounds
from rounds import addresses, master, password

SWEEP_EVERY = 10

places = [(host, int(port)) for host, port in (address.rsplit(":", 1) for address in addresses.split(","))]
options: dict[str, object] = {"PASSWORD": password} if password else {}
if master:
    options |= {
        "SENTINELS": places,
        "SENTINEL_KWARGS": {"password": password or None},
        "CONNECTION_POOL_CLASS": "redis.sentinel.SentinelConnectionPool",
    }
settings.configure(
    DJANGO_REDIS_CONNECTION_FACTORY="django_redis.pool." + ("SentinelConnectionFactory" if master else "ConnectionFactory"),
    CACHES={
        "default": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": f"redis://{master or addresses}/0",
            "OPTIONS": options,
        }
    },
)


def use(number: int) -> None:
    """Stores `page:NUMBER`, exercising every multi-key or scripted operation."""
    pages = {f"page:{number}": number, f"draft:{number}": number}
    with cache.lock(f"editor:{number}", timeout=60, blocking_timeout=rounds.ANSWER_WITHIN):
        cache.set_many(pages, timeout=None)
        found = cache.get_many(pages)
    assert found == pages, f"{found} was kept"
    cache.set("visits", number, timeout=None)
    assert cache.incr("visits") == number + 1
    if number % SWEEP_EVERY == 0:
        cache.delete_pattern("draft:*")
        assert cache.get_many(pages) == {f"page:{number}": number}


acknowledged = rounds.count(use)
kept = cache.get_many(f"page:{number}" for number in acknowledged)
for number in acknowledged:
    if kept.get(f"page:{number}") != number:
        rounds.say(f"lost {number}")
