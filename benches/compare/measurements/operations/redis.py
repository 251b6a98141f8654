"""The rows of Redis clients, beside a Redis server that syncs each write."""

import hashlib
import time
from collections.abc import Callable, Sequence

from support.members import Failed, wait_for

from .calls import VALUE, key
from .keys import KEY_COUNTS, STORED, stored
from .resp import Word, encode
from .session import Session
from .table import Row, Scenario, Step, nothing, shared

LIMITER = """local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {count, redis.call('PTTL', KEYS[1])}"""
GETS = "local bytes = 0 for i = 1, #KEYS do bytes = bytes + #redis.call('GET', KEYS[i]) end return bytes"
LOOP = "local sum = 0 for i = 1, 100000 do sum = sum + i * 2 end return sum"
PIPELINE = 250


def set_keys(s: Session, prefix: str, count: int, *options: Word) -> None:
    with s.redis() as connection:
        connection.send([encode("SET", key(prefix, number), VALUE, *options) for number in range(count)], expect=b"+OK")


def fill_store(s: Session) -> None:
    set_keys(s, STORED, s.size)
    with s.redis() as connection:
        connection.send([encode("SCRIPT", "LOAD", script) for script in (LIMITER, GETS, LOOP)])


def set_large(s: Session) -> None:
    with s.redis() as connection:
        connection.text("SET", s.prefix, "v" * s.size)


def evalsha(script: str, keys: list[str], *arguments: int) -> list[Word]:
    return ["EVALSHA", hashlib.sha1(script.encode()).hexdigest(), len(keys), *keys, *arguments]


def row(title: str, words: Callable[[Session, int], Sequence[Word]], expect: str, count: int = 500, depth: int = 1,
        before: Step = nothing) -> Row:
    """Measures commands on one connection, `depth` at a time. Each reply must start with `expect`."""

    def run(s: Session) -> None:
        before(s)
        commands = [encode(*words(s, number)) for number in range(count)]
        with s.redis() as connection, s.timed(count):
            connection.send(commands, depth, expect.format(size=s.size).encode())

    return shared(f"Redis {title}{', pipelined' if depth > 1 else ''}", run)


def hundred_keys(s: Session, number: int) -> list[str]:
    return [stored(s, number + offset) for offset in range(100)]


def transactions(s: Session) -> None:
    with s.redis() as connection, s.timed(200):
        for number in range(200):
            connection.send([encode("WATCH", stored(s, number)), encode("GET", stored(s, number))])
            connection.send([encode("MULTI"), encode("SET", stored(s, number), VALUE), encode("INCR", s.prefix)], expect=b"+")
            connection.send([encode("EXEC")], expect=b"*2")


def scan(s: Session) -> None:
    cursor, found = "0", 0
    with s.redis() as connection, s.timed(1):
        while not found or cursor != "0":
            reply = connection.text("SCAN", cursor, "COUNT", 1000)
            cursor, found = reply.split()[2], found + reply.count(STORED)
    if found < s.size:
        raise Failed(f"SCAN returned {found} keys instead of {s.size}")


def expire(s: Session) -> None:
    """Measures from the last `SET` until all keys have expired."""
    # A trial shows which TTL outlasts the writes on this machine.
    begin = time.monotonic()
    set_keys(s, s.prefix, s.size)
    ttl_seconds = 1 + 3 * (time.monotonic() - begin)
    with s.redis() as connection:
        other_keys = connection.text("DBSIZE")
        first_expiry = time.monotonic() + ttl_seconds
        set_keys(s, "session/", s.size, "PX", int(1000 * ttl_seconds))
        time.sleep(max(0, first_expiry - 0.3 - time.monotonic()))
        with s.timed(s.size):
            if time.monotonic() > first_expiry:
                raise Failed("keys expired before the measurement began: use an idle machine")
            wait_for("the keys expire", lambda: connection.text("DBSIZE") == other_keys, pause=0.1)


COMMANDS = [
    row("GET", lambda s, n: ["GET", stored(s, n)], "$100", count=1000),
    row("GET", lambda s, n: ["GET", stored(s, n)], "$100", 10_000, PIPELINE),
    row("MGET of 100 keys", lambda s, n: ["MGET", *hundred_keys(s, n)], "*100\r\n$100", count=100),
    row("EXISTS", lambda s, n: ["EXISTS", stored(s, n)], ":1", 5000, PIPELINE),
    row("KEYS", lambda *_: ["KEYS", f"{STORED}*"], "*{size}\r", count=2),
    shared("Redis SCAN of all keys", scan),
    row("SET NX of a held lock", lambda s, _: ["SET", stored(s, 0), "other", "NX", "PX", 30_000], "$-1", count=1000),
    row("DEL of a missing key", lambda *_: ["DEL", "missing"], ":0", count=1000),
    row("script with 100 GETs", lambda s, _: evalsha(GETS, hundred_keys(s, 0)), ":10000", count=100),
    row("script with a loop of 100,000 steps", lambda *_: evalsha(LOOP, []), ":10000100000", count=20),
    row("rate limiter script", lambda s, n: evalsha(LIMITER, [key(s.prefix, n % 1000)], 600_000), "*2", 5000, PIPELINE),
    row("SET", lambda s, n: ["SET", stored(s, n), VALUE], "+OK", count=200),
    row("SET", lambda s, n: ["SET", stored(s, n), VALUE], "+OK", 5000, PIPELINE),
    row("SET EX", lambda s, n: ["SET", key(s.prefix, n), VALUE, "EX", 3600], "+OK", 5000, PIPELINE),
    row("MSET of 100 keys", lambda s, n: ["MSET", *(word for name in hundred_keys(s, n) for word in (name, VALUE))], "+OK", 50),
    row("INCR", lambda s, _: ["INCR", s.prefix], ":", 5000, PIPELINE),
    row("EXPIRE", lambda s, n: ["EXPIRE", stored(s, n), 3600], ":1", 5000, PIPELINE),
    row("DEL", lambda s, n: ["DEL", key(s.prefix, n)], ":1", 5000, PIPELINE, lambda s: set_keys(s, s.prefix, 5000)),
    shared("Redis WATCH, MULTI and EXEC", transactions),
    row("DEL of many keys", lambda s, _: ["DEL", *(key(s.prefix, number) for number in range(s.size))], ":{size}\r", 1,
        before=lambda s: set_keys(s, s.prefix, s.size)),
]
VALUES = [
    row("GET of a large value", lambda s, _: ["GET", s.prefix], "${size}\r", count=200, before=set_large),
    row("SET of a large value", lambda s, _: ["SET", s.prefix, "v" * s.size], "+OK", count=50),
    row("EXPIRE of a large value", lambda s, _: ["EXPIRE", s.prefix, 3600], ":1", 2000, 50, set_large),
    row("APPEND to a large value", lambda s, _: ["APPEND", s.prefix, "more"], ":", count=100, before=set_large),
]
SCENARIOS = [
    Scenario("keys", KEY_COUNTS, fill_store, COMMANDS, peer="Redis"),
    Scenario("keys", KEY_COUNTS, nothing, [shared("Redis expiry of a key", expire)], peer="Redis"),
    Scenario("bytes", (20_000, 200_000), nothing, VALUES, peer="Redis"),
]
