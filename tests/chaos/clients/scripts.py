"""Checks that redis-py's Lock has one holder within its TTL, and that a scripted counter is exact.

Each line on stdin lists the Redis ports of the members. Each line on stdout names a counter to
increment. At the end of the input, the program checks the results."""

import functools
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis
from redis import exceptions
from redis.backoff import NoBackoff
from redis.retry import Retry

INCREMENT = "local n = (redis.call('GET', KEYS[1]) or 0) + 1; redis.call('SET', KEYS[1], n); return n"
TTL_SECONDS = 0.5
PACE_SECONDS = 0.04
# Longer than the cluster needs to recover from the last fault.
RECOVERY_SECONDS = 45
NOT_APPLIED, UNKNOWN = object(), object()
LOGIN = {"username": os.getenv("CHAOS_USER"), "password": os.getenv("CHAOS_PASSWORD")}

ports = sys.stdin.readline().split()
stopped = threading.Event()
# The periods in which a client was entitled to the lock, as (start, end).
holds = []
# The results of the increments that were or may have been applied.
acknowledged, unknown = [], []


def report(counter):
    # A single write keeps the lines of different threads apart.
    os.write(sys.stdout.fileno(), f"{counter}\n".encode())


@functools.cache
def connect(port):
    # A retry would apply an increment twice.
    return redis.Redis("127.0.0.1", int(port), socket_timeout=5, retry=Retry(NoBackoff(), 0), **LOGIN)


def attempt(request):
    """Calls `request` with a client of any member. Raises an error that no fault explains."""
    client, lost = connect(random.choice(ports)), NOT_APPLIED
    try:
        client.connection_pool.release(client.connection_pool.get_connection())
        lost = UNKNOWN
        return request(client)
    except exceptions.AuthenticationError:
        # redis-py makes this a subclass of ConnectionError.
        raise
    except (exceptions.ConnectionError, exceptions.TimeoutError):
        return lost
    except (exceptions.TryAgainError, exceptions.OutOfMemoryError, exceptions.NoScriptError):
        return NOT_APPLIED
    except exceptions.ResponseError as error:
        if str(error).startswith("UNKNOWN"):
            return UNKNOWN
        # A member can be paused while it runs a script.
        if "time limit" in str(error):
            return NOT_APPLIED
        raise


def hold_lock():
    lock = connect(ports[0]).lock("scripts/lock", timeout=TTL_SECONDS, blocking=False)

    def call(method):
        def request(client):
            lock.redis = client
            try:
                return method()
            except exceptions.LockNotOwnedError:
                assert time.monotonic() > expiry, "a client lost the lock within its TTL"
                return False

        return attempt(request)

    expiry = time.monotonic() + TTL_SECONDS
    if call(lock.acquire) is not True:
        return
    start = time.monotonic()
    if random.random() < 0.3 and call(lock.reacquire) is True:
        expiry = start + TTL_SECONDS
    # Some holders outlive the TTL. Their release must not affect the next holder.
    stopped.wait(random.uniform(1, 2) * TTL_SECONDS if random.random() < 0.1 else PACE_SECONDS)
    end = min(expiry, time.monotonic())
    if start < end:
        holds.append((start, end))
        report("redis-py locks")
    call(lock.release)


def increment():
    earlier = max(acknowledged[-10:], default=0)
    result = attempt(lambda client: client.register_script(INCREMENT)(["scripts/counter"]))
    if result is UNKNOWN:
        unknown.append(result)
        report("unknown scripted increments")
    elif result is not NOT_APPLIED:
        assert result > earlier, f"an increment returned {result} after another had returned {earlier}"
        acknowledged.append(result)
        report("scripted increments")


def repeat(action):
    while not stopped.wait(random.uniform(0, 2 * PACE_SECONDS)):
        action()


def until_true(what, condition):
    deadline = time.monotonic() + RECOVERY_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(PACE_SECONDS)
    return result


def read_counter():
    value = attempt(lambda client: client.get("scripts/counter"))
    assert value is not None, "the counter is missing"
    return isinstance(value, bytes) and int(value)


with ThreadPoolExecutor(6) as pool:
    clients = [pool.submit(repeat, action) for action in [hold_lock, increment] * 3]
    for line in sys.stdin:
        ports = line.split() or ports
    stopped.set()
for client in clients:
    client.result()

# Without any success, the checks below would prove nothing.
until_true("a client holds the lock", lambda: holds or hold_lock())
until_true("an increment succeeds", lambda: acknowledged or increment())
holds.sort()
for first, second in zip(holds, holds[1:]):
    assert first[1] <= second[0], f"two clients held the lock, during {first} and {second}"
final, count = until_true("a member returns the counter", read_counter), len(acknowledged)
assert len(set(acknowledged)) == count, "two increments returned the same number"
assert max(acknowledged) <= final <= count + len(unknown), (
    f"the counter is {final} after {count} increments up to {max(acknowledged)} and {len(unknown)} unknown ones"
)
