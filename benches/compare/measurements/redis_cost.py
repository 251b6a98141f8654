"""The CPU time of one raftkv member and of one Redis server for the same commands."""

import hashlib
import itertools
import socket
import time
from contextlib import closing
from typing import NamedTuple

from support.members import Failed

from .. import pages
from ..bench import Bench, collect
from .redis import RaftkvRedis, Redis

Server = RaftkvRedis | Redis
Results = dict[str, dict[str, list[float]]]

# CPU time needs no long run, because a stall does not add to it.
LOAD_SECONDS = 1
EXPIRING_KEYS = 50_000
EXPIRY_SECONDS = 5
LIMITER_KEYS = 1000
LIMITER = """local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {count, redis.call('PTTL', KEYS[1])}"""
GETS = "local bytes = 0 for i = 1, #KEYS do bytes = bytes + #redis.call('GET', KEYS[i]) end return bytes"
LOOP = "local sum = 0 for i = 1, 100000 do sum = sum + i * 2 end return sum"
VALUE_KEYS = [f"value:{number}" for number in range(100)]


def encode(*words: str | int) -> bytes:
    strings = [f"${len(str(word))}\r\n{word}\r\n" for word in words]
    return f"*{len(words)}\r\n{''.join(strings)}".encode()


def evalsha(script: str, keys: list[str], *arguments: int) -> bytes:
    return encode("EVALSHA", hashlib.sha1(script.encode()).hexdigest(), len(keys), *keys, *arguments)


class Load(NamedTuple):
    """Commands that one connection sends in turn, `depth` at a time."""

    title: str
    commands: list[bytes]
    depth: int = 1


LOADS = {
    "limiter": Load("Rate limiter script, pipelined",
                    [evalsha(LIMITER, [f"rate:{number}"], 600_000) for number in range(LIMITER_KEYS)], depth=250),
    "gets": Load("Script with 100 `GET`s", [evalsha(GETS, VALUE_KEYS)]),
    "loop": Load("Script with a loop of 100,000 steps", [evalsha(LOOP, [])]),
    "expire-small": Load("`EXPIRE` of a value of 100 bytes, pipelined", [encode("EXPIRE", "small", 600)], depth=50),
    "expire-large": Load("`EXPIRE` of a value of 200 kB, pipelined", [encode("EXPIRE", "large", 600)], depth=50),
    "get": Load("`GET`", [encode("GET", "lock")]),
    "held-lock": Load("`SET NX` of a held lock", [encode("SET", "lock", "other", "NX", "PX", 30_000)]),
    "missing-key": Load("`DEL` of a missing key", [encode("DEL", "missing")]),
}
TITLES = {key: load.title for key, load in LOADS.items()} | {"expiry": f"Expiry of a key, among {EXPIRING_KEYS:,}"}


class Connection:
    """A Redis client that only checks the replies for errors."""

    def __init__(self, server: Server) -> None:
        self.socket = socket.create_connection(("127.0.0.1", server.redis_port()), timeout=30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def close(self) -> None:
        self.replies.close()
        self.socket.close()

    def send(self, commands: list[bytes]) -> list[bytes]:
        """Sends a pipeline. Returns the first line of each reply."""
        self.socket.sendall(b"".join(commands))
        return [self.read_reply() for _ in commands]

    def read_reply(self) -> bytes:
        line = self.replies.readline().rstrip()
        if not line or line.startswith(b"-"):
            raise Failed(f"a command failed: {line.decode() or 'the server closed the connection'}")
        if line.startswith(b"$") and line != b"$-1":
            self.replies.read(int(line[1:]) + len(b"\r\n"))
        elif line.startswith(b"*"):
            for _ in range(int(line[1:])):
                self.read_reply()
        return line

    def key_count(self) -> int:
        return int(self.send([encode("DBSIZE")])[0][1:])


def redis_cost(bench: Bench) -> tuple[str, Results]:
    """Server CPU time per command, and the fsyncs of raftkv."""
    results: Results = {}
    for _ in range(bench.long_pairs):
        servers = [bench.start(RaftkvRedis, 1), bench.start(Redis)]
        for (key, load), server in itertools.product(LOADS.items(), servers):
            collect(results, server.name, run_load(server, load), key)
        for server in servers:
            collect(results, server.name, {"cpu": expiry_micros(server)}, "expiry")
        bench.stop()
    cpu = pages.compare([(title, f"{key}-cpu", "µs") for key, title in TITLES.items()], results)
    syncs = [[load.title, pages.spread(results["raftkv"][f"{key}-syncs"])] for key, load in LOADS.items()]
    syncs_table = pages.table(["", "fsyncs of raftkv per operation"], syncs)
    return f"Server CPU time per operation:\n\n{cpu}\n{syncs_table}", results


def run_load(server: Server, load: Load) -> dict[str, float]:
    """Returns the CPU time in microseconds per command, and for raftkv also the fsyncs."""
    with closing(Connection(server)) as connection:
        values = dict.fromkeys([*VALUE_KEYS, "small", "lock"], "v" * 100) | {"large": "v" * 200_000}
        connection.send([encode("SET", key, value) for key, value in values.items()])
        connection.send([encode("SCRIPT", "LOAD", script) for script in (LIMITER, GETS, LOOP)])
        commands = itertools.cycle(load.commands)
        (node,) = server.nodes
        syncs_before = server.syncs(node) if isinstance(server, RaftkvRedis) else 0
        cpu_before = node.cpu_seconds()
        count, deadline = 0, time.monotonic() + LOAD_SECONDS
        while time.monotonic() < deadline:
            count += len(connection.send(list(itertools.islice(commands, load.depth))))
        costs = {"cpu": 1e6 * (node.cpu_seconds() - cpu_before) / count}
        if isinstance(server, RaftkvRedis):
            costs["syncs"] = (server.syncs(node) - syncs_before) / count
        return costs


def expiry_micros(server: Server) -> float:
    """Writes keys with a TTL. Returns the CPU time per key from then until all have expired."""
    with closing(Connection(server)) as connection:
        other_keys = connection.key_count()
        keys = [f"session:{number}" for number in range(EXPIRING_KEYS)]
        writes = [encode("SET", key, "v" * 100, "EX", EXPIRY_SECONDS) for key in keys]
        started = time.monotonic()
        for first in range(0, EXPIRING_KEYS, 1000):
            connection.send(writes[first:first + 1000])
        (node,) = server.nodes
        cpu_before = node.cpu_seconds()
        if time.monotonic() - started > EXPIRY_SECONDS:
            raise Failed(f"keys expired while {server.name} was still being filled: use an idle machine")
        # Frequent polls would add to the CPU time.
        time.sleep(EXPIRY_SECONDS)
        while connection.key_count() > other_keys:
            if time.monotonic() - started > 10 * EXPIRY_SECONDS:
                raise Failed(f"the keys of {server.name} have not expired")
            time.sleep(0.1)
        seconds: float = node.cpu_seconds() - cpu_before
        return 1e6 * seconds / EXPIRING_KEYS
