"""Uses Django's sessions and cache at the first of two active-active sites. See ../README.md."""

import time
import uuid

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches

import rounds

BACKEND = "django.core.cache.backends.redis.RedisCache"
SESSION_SECONDS = 5
HEALS_WITHIN = 30

home, other = rounds.addresses.split(",")
settings.configure(
    SECRET_KEY=uuid.uuid4().hex,
    CACHES={
        "default": {"BACKEND": BACKEND, "LOCATION": f"redis://{home}"},
        "pages": {"BACKEND": BACKEND, "LOCATION": f"redis://{home}/1"},
        "other": {"BACKEND": BACKEND, "LOCATION": f"redis://{other}/1"},
    },
)


def log_in(user: int) -> str:
    session = SessionStore()
    session["user"] = user
    session.set_expiry(SESSION_SECONDS)
    session.save()
    return str(session.session_key)


sessions = [log_in(user) for user in range(10)]
cleared: dict[str, int] = {}
pages: dict[str, int] = {}


def use(number: int) -> None:
    """Uses a session and caches a page. The cache is cleared every 300 rounds."""
    user = number % len(sessions)
    session = SessionStore(sessions[user])
    rounds.expect(session.get("user"), user)
    session.save()
    page = f"page:{home}:{number}"
    caches["pages"].set(page, "x" * 1000)
    pages[page] = number
    caches["default"].set(f"filler:{home}:{number}", "x" * 5000)
    if number % 300 == 0:
        caches["pages"].clear()
        cleared.update(pages)
        pages.clear()


def still_served() -> list[str]:
    return [page for site in ("pages", "other") for page in caches[site].get_many(cleared)]


rounds.count(use)
deadline = time.monotonic() + HEALS_WITHIN
while still_served() and time.monotonic() < deadline:
    time.sleep(0.1)
for page in still_served():
    rounds.say(f"error {cleared[page]} a cleared page is still served")
