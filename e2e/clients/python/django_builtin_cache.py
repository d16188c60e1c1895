"""Uses Django's own Redis cache until stdin is closed. See ../README.md for arguments and output."""

from django.conf import settings
from django.core.cache import cache, caches

import rounds

BACKEND = "django.core.cache.backends.redis.RedisCache"

settings.configure(
    CACHES={
        "default": {"BACKEND": BACKEND, "LOCATION": rounds.url},
        "fragments": {"BACKEND": BACKEND, "LOCATION": f"{rounds.url}/1"},
    }
)


def use(number: int) -> None:
    """Stores `page:NUMBER`, exercising every multi-key operation."""
    drafts = {f"draft:{number}:{part}": part for part in range(4)}
    pages = {f"page:{number}": number, **drafts}
    cache.set_many(pages, timeout=3600)
    rounds.expect(cache.get_many(pages), pages)
    cache.delete_many(drafts)
    rounds.expect(cache.get_many(pages), {f"page:{number}": number})
    rounds.expect(cache.add(f"page:{number}", 0), False)
    cache.set("visits", number)
    rounds.expect(cache.incr("visits"), number + 1)
    caches["fragments"].set_many(drafts)
    rounds.expect(caches["fragments"].get_many(pages), drafts)
    if number.bit_count() == 1:  # at growing intervals, because this restarts slot migrations
        caches["fragments"].clear()
        rounds.expect(caches["fragments"].get_many(pages), {})


acknowledged = rounds.count(use)
caches["fragments"].clear()
kept = cache.get_many(f"page:{number}" for number in acknowledged)
for number in acknowledged:
    if kept.get(f"page:{number}") != number:
        rounds.say(f"lost {number}")
