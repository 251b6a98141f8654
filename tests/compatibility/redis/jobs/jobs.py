"""Jobs of Python libraries. tests/compatibility/redis/libraries runs them."""

import os
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

import django
import dogpile.cache
import flask
import flask_session
import limits
import redis
from django.conf import settings
from django.core.cache import caches
from django.test import RequestFactory

PORT = int(os.environ["REDIS_PORT"])
URL = f"redis://127.0.0.1:{PORT}"
JOBS = []

settings.configure(CACHES={
    "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{URL}/2"},
    "django-redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{URL}/1"},
})
django.setup()


def job(library, subject):
    return lambda function: JOBS.append((library, subject, function))


def equal(actual, expected):
    assert actual == expected, f"expected {expected!r}, got {actual!r}"


def in_threads(count, function):
    """Calls the function `count` times from six threads. Returns the results."""
    with ThreadPoolExecutor(6) as pool:
        return list(pool.map(lambda _: function(), range(count)))


def expires(create, is_gone):
    """Checks that something with a TTL of 1 s disappears, and not early."""
    started = time.monotonic()
    create()
    while not is_gone():
        assert time.monotonic() < started + 20, "still there after 20 s"
        time.sleep(0.02)
    assert time.monotonic() > started + 0.99, "gone early"


def excludes(new_lock):
    """Checks that 60 callers hold a lock one at a time."""
    client, inside = redis.Redis(port=PORT), threading.Lock()
    client.set("guarded", 0)

    def increment():
        with new_lock():
            assert inside.acquire(blocking=False), "two holders"
            client.set("guarded", int(client.get("guarded")) + 1)
            inside.release()

    in_threads(60, increment)
    equal(client.get("guarded"), b"60")


def check_django_cache(cache):
    other_database = redis.Redis(port=PORT)
    other_database.set("bystander", "here")
    cache.set_many({"a": [1], "b": "two"})
    equal(cache.get_many(["a", "b", "c"]), {"a": [1], "b": "two"})
    equal(in_threads(12, lambda: cache.add("once", 1)).count(True), 1)
    cache.set("hits", 0)
    equal(sorted(in_threads(300, lambda: cache.incr("hits"))), list(range(1, 301)))
    expires(lambda: cache.set("short", 1, timeout=1), lambda: cache.get("short") is None)
    cache.clear()
    equal((cache.get("hits"), other_database.get("bystander")), (None, b"here"))


@job("Django", "cache")
def _():
    check_django_cache(caches["default"])


@job("django-redis", "cache and lock")
def _():
    cache = caches["django-redis"]
    check_django_cache(cache)
    excludes(lambda: cache.lock("lock", timeout=30, sleep=0.01))
    cache.set_many({"user:1": 1, "user:2": 2, "other": 3})
    equal((cache.delete_pattern("user:*"), cache.keys("*")), (2, ["other"]))


@job("django-ratelimit", "rate limit")
def _():
    from django_ratelimit.core import is_ratelimited

    request = RequestFactory().get("/")
    limited = in_threads(60, lambda: is_ratelimited(request, group="g", key="ip", rate="25/365d", increment=True))
    equal(limited.count(False), 25)


@job("Flask-Session", "sessions")
def _():
    app, store = flask.Flask("jobs"), redis.Redis(port=PORT)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=store, SESSION_KEY_PREFIX="flask:")
    flask_session.Session(app)

    @app.get("/")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    ann, bob = app.test_client(), app.test_client()
    equal([browser.get("/").text for browser in (ann, ann, bob, ann)], ["1", "2", "1", "3"])
    app.config["PERMANENT_SESSION_LIFETIME"] = 1
    expires(lambda: ann.get("/"), lambda: len(store.keys("flask:*")) == 1)


@job("redis", "Lock")
def _():
    client = redis.Redis(port=PORT)
    excludes(lambda: client.lock("lock", timeout=30, sleep=0.01))
    old, new = client.lock("lock", timeout=1), client.lock("lock", timeout=30)
    expires(old.acquire, lambda: new.acquire(blocking=False))
    try:
        old.release()
        raise AssertionError("released the lock of another client")
    except redis.exceptions.LockNotOwnedError:
        new.extend(100)
    assert 100 < client.ttl("lock") <= 130
    new.reacquire()
    assert 0 < client.ttl("lock") <= 30
    new.release()
    equal(client.exists("lock"), 0)


@job("redis", "Sentinel")
def _():
    sentinel = redis.Sentinel([("127.0.0.1", int(os.environ["SENTINEL_PORT"]))])
    sentinel.master_for("mymaster").set("found", "redis-py")
    equal(redis.Redis(port=PORT).get("found"), b"redis-py")
    equal(sentinel.slave_for("mymaster").ping(), True)


@job("dogpile.cache", "distributed lock")
def _():
    arguments = {"url": URL, "distributed_lock": True, "thread_local_lock": False, "lock_timeout": 30}
    created = []

    def create():
        created.append(1)
        return "value"

    def get():
        # Each caller has its own region, as separate processes do.
        region = dogpile.cache.make_region().configure("dogpile.cache.redis", arguments=arguments)
        return region.get_or_create("dogpile", create)

    equal((in_threads(12, get), created), (["value"] * 12, [1]))
    equal(redis.Redis(port=PORT).exists("_lockdogpile"), 0)


@job("limits", "fixed and sliding window")
def _():
    storage = limits.storage.storage_from_string(URL)
    fixed = limits.strategies.FixedWindowRateLimiter(storage)

    def check_limit(limiter):
        equal(in_threads(60, lambda: limiter.hit(limits.parse("25/hour"), type(limiter).__name__)).count(True), 25)

    check_limit(fixed)
    check_limit(limits.strategies.SlidingWindowCounterRateLimiter(storage))
    short = limits.parse("1/second")
    expires(lambda: fixed.hit(short), lambda: fixed.test(short))


failures = 0
for library, subject, function in JOBS:
    try:
        function()
        result = "ok"
    except Exception:
        traceback.print_exc()
        result, failures = "FAILED", failures + 1
    print(f"{library} {version(library)}, {subject}: {result}", flush=True)
sys.exit(failures)
