"""The rows that read and write keys through gRPC, the gateway and HTTP, and those of maintenance."""

import json
import socket
import time
from typing import Any

from support.members import HOST

from ...servers import Etcd
from .calls import KEY_FIELD, VALUE, Call, b64, get, grpc, http, idempotent, key, put, under
from .session import Session
from .table import Request, Row, Scenario, Step, nothing, requests, shared

STORED = "key/"
PAGE_KEYS = 500
WRITERS = 100
RESTARTS = 3
SUCCEEDED = '"succeeded":true'
CPU_AND_SYNCS = ("cpu", "syncs")


def fill_store(s: Session) -> None:
    s.fill(STORED, s.size)


def stored(s: Session, number: int) -> str:
    """Spreads numbers over the stored keys."""
    return key(STORED, number * 7919 % s.size)


def fill_row(s: Session) -> None:
    s.fill(s.prefix, s.size)


def has_keys(count: int) -> Step:
    return lambda s: s.check_count(s.prefix, count)


def whole_range(method: str = "Range", **fields: Any) -> Request:
    return lambda s, _: grpc(method, KEY_FIELD, s.size, **under(STORED), **fields)


def whole_list(query: str = "") -> Request:
    def request(s: Session, _: int) -> Call:
        call = http("GET", f"/v1/kv?prefix={STORED}{query}", "", KEY_FIELD, s.size)
        return call._replace(headers={"Accept": "application/x-ndjson"})

    return request


def old_range(limit: int, count: int) -> Step:
    """Reads keys that have all been overwritten since."""

    def run(s: Session) -> None:
        fill_row(s)
        revision = s.revision()
        s.fill(s.prefix, s.size, "newer")
        call = grpc("Range", b64(VALUE), limit or s.size, revision=revision, limit=limit, **under(s.prefix))
        s.time([call] * count, clients=1)

    return run


def create(s: Session, number: int, *reads: Any) -> Call:
    """Returns a transaction that writes a key if it does not exist."""
    name = b64(key(s.prefix, number))
    condition = {"key": name, "target": "CREATE", "create_revision": 0}
    return grpc("Txn", SUCCEEDED, compare=[condition], success=[{"request_put": {"key": name, "value": b64(VALUE)}}, *reads])


def create_by_http(s: Session, number: int, *conditions: Any) -> Call:
    name = key(s.prefix, number)
    body = {"if": [{"key": name, "exists": False}, *conditions], "then": [{"put": {"key": name, "value": VALUE}}]}
    return http("POST", "/v1/txn", json.dumps(body), SUCCEEDED)


def undo(s: Session) -> None:
    """Takes back deletions of 100 keys each, in a store that has many other keys."""
    revisions = []
    for group in range(10):
        s.fill(f"{s.prefix}{group}/", 100)
        s.send([grpc("DeleteRange", **under(f"{s.prefix}{group}/"))])
        revisions.append(s.revision())
    s.time((http("POST", f"/v1/undo?revision={revision}") for revision in revisions), clients=1)
    s.check_count(s.prefix, 1000)


def compact(s: Session) -> None:
    fill_store(s)
    s.send([grpc("Compact", revision=s.revision(), physical=True)])
    fill_store(s)
    s.time([grpc("Compact", revision=s.revision(), physical=True)])


def change_members(s: Session) -> None:
    """Adds a learner that never answers, changes its address and removes it."""
    with socket.create_server((HOST, 0)) as first, socket.create_server((HOST, 0)) as second:
        urls = [f"http://{HOST}:{listener.getsockname()[1]}" for listener in (first, second)]
        with s.timed(3):
            member = s.ask(grpc("MemberAdd", peerURLs=urls[:1], isLearner=True))["member"]["ID"]
            s.send([grpc("MemberUpdate", urls[1], ID=member, peerURLs=urls[1:]), grpc("MemberRemove", ID=member)], 1)


def restart(s: Session) -> None:
    """Kills the server, and measures from its start until it is ready."""
    s.bench.generator.fill(s.server, s.size, len(VALUE))
    s.server.wait_idle()
    if isinstance(s.server, Etcd):
        # A lone etcd waits up to a second before it elects itself, unlike a member that rejoins a cluster.
        s.node.command += ["--heartbeat-interval=2", "--election-timeout=10"]
    cpu, wall = 0.0, 0.0
    for _ in range(RESTARTS):
        s.close()
        s.node.stop()
        begin = time.monotonic()
        s.node.start()
        s.node.wait_for("the restart", lambda: s.server.is_ready(s.node), pause=0.003)
        wall += time.monotonic() - begin
        cpu += s.node.cpu_seconds()
        s.check_count("_bench/", s.size)
    s.record(RESTARTS, cpu, wall, syncs_before=0)


def connect_writers(s: Session) -> None:
    """Opens the HTTP connections, so that the writes arrive together."""
    s.send([http("GET", "/version")] * 5 * WRITERS, WRITERS)


def queue_behind_all(s: Session, number: int) -> Call:
    """Returns the transaction of Go's `concurrency.Mutex`, which finds the oldest key."""
    return create(s, number, {"request_range": under(STORED) | {"limit": 1, "sort_target": "CREATE", "sort_order": "ASCEND"}})


def check_all(s: Session, number: int) -> Call:
    return create_by_http(s, number, {"prefix": STORED, "version": 0, "is": ">"})


def fill_values(s: Session) -> None:
    s.fill(s.prefix, WRITERS, "v" * s.size)
    connect_writers(s)


def take(s: Session, number: int) -> Call:
    return grpc("DeleteRange", b64("vvv" * 10), s.size // 30, key=b64(key(s.prefix, number)), prev_kv=True)


def take_by_http(s: Session, number: int) -> Call:
    body = {"then": [{"delete": {"key": key(s.prefix, number), "prev": True}}]}
    return http("POST", "/v1/txn", json.dumps(body), "v" * 100, s.size // 100)


def heavy_writes(title: str, by_grpc: Request, by_http: Request, before: Step, keys_after: int) -> list[Row]:
    options: dict[str, Any] = {"count": WRITERS, "clients": WRITERS, "before": before, "after": has_keys(keys_after)}
    rows = requests(f"{WRITERS} concurrent writes that {title}", by_grpc, by_http, ranked=CPU_AND_SYNCS, **options)
    (keyed,) = requests("", None, lambda s, number: idempotent(by_http(s, number)), **options)
    return [*rows, rows[-1]._replace(name=f"{rows[-1].name}, Idempotency-Key", ours=keyed.ours)]


READS = [
    *requests("get", lambda s, n: get(stored(s, n)), lambda s, n: http("GET", f"/v1/kv/{stored(s, n)}", "", VALUE),
              gateway=True, count=1000),
    *requests("stale get", lambda s, n: get(stored(s, n), serializable=True),
              lambda s, n: http("GET", f"/v1/kv/{stored(s, n)}?consistency=stale", "", VALUE), count=1000),
    *requests("page of 500 keys", lambda s, _: grpc("Range", KEY_FIELD, PAGE_KEYS, limit=PAGE_KEYS, **under(STORED)),
              lambda s, _: http("GET", f"/v1/kv?prefix={STORED}&limit={PAGE_KEYS}", "", KEY_FIELD, PAGE_KEYS),
              gateway=True, count=20, clients=1),
    *requests("whole range", whole_range(), whole_list(), gateway=True, count=2, clients=1),
    *requests("keys-only range", whole_range(keys_only=True), whole_list("&keys_only=true"), count=4, clients=1),
    *requests("RangeStream", whole_range("RangeStream"), count=2, clients=1),
    *requests("range sorted by revision", whole_range(sort_target="MOD", sort_order="DESCEND"), count=2, clients=1),
    *requests("range filtered by revision", lambda s, _: grpc("Range", KEY_FIELD, max_mod_revision=2, **under(STORED)),
              count=3, clients=1),
    *requests("count-only range", lambda s, _: grpc("Range", f'"count":"{s.size}"', count_only=True, **under(STORED)),
              count=20, clients=1),
    *requests("history of a key", None, lambda s, n: http("GET", f"/v1/history?key={stored(s, n)}", "", VALUE), count=50),
]
MAINTENANCE = [
    *requests("Status", lambda *_: grpc("Status", '"version"'), lambda *_: http("GET", "/status", "", "leader"), gateway=True),
    *requests("MemberList", lambda *_: grpc("MemberList", "peerURLs"), lambda *_: http("GET", "/v1/members", "", "votes")),
    *requests("Alarm", lambda *_: grpc("Alarm")),
    shared("HTTP /metrics", lambda s: s.time([http("GET", "/metrics", "", "fsync")] * 20, clients=1)),
    *requests("Hash", lambda *_: grpc("Hash", '"hash"'), count=3, clients=1),
    *requests("HashKV", lambda *_: grpc("HashKV", '"hash"'), count=3, clients=1),
    *requests("Snapshot", lambda *_: grpc("Snapshot", '"blob"'), lambda s, _: http("GET", "/v1/backup", "", STORED),
              count=2, clients=1),
    *requests("Defragment", lambda *_: grpc("Defragment", ""), count=1, before=lambda s: s.fill(s.prefix, 1)),
    shared("gRPC Compact", compact),
    shared("gRPC MemberAdd, MemberUpdate, MemberRemove", change_members),
]
WRITES = [
    *requests("put", lambda s, n: put(key(s.prefix, n)), lambda s, n: http("PUT", f"/v1/kv/{key(s.prefix, n)}", VALUE),
              gateway=True, count=1000, after=has_keys(1000)),
    *requests("put, one client", lambda s, n: put(key(s.prefix, n)), count=100, clients=1, after=has_keys(100)),
    *requests("put with an Idempotency-Key", None, lambda s, n: idempotent(http("PUT", f"/v1/kv/{key(s.prefix, n)}", VALUE)),
              after=has_keys(500)),
    *requests("add to a counter", None, lambda s, _: http("POST", f"/v1/kv/{s.prefix}counter?add=1"), after=has_keys(1)),
    *requests("conditional Txn", create, create_by_http, gateway=True),
    *requests("nested Txn", lambda s, n: create(s, n, {"request_txn": {"success": [{"request_range": {"key": b64(stored(s, n))}}]}})),
    *requests("delete", lambda s, n: grpc("DeleteRange", '"deleted":"1"', key=b64(key(s.prefix, n))),
              lambda s, n: http("DELETE", f"/v1/kv/{key(s.prefix, n)}"), gateway=True,
              before=lambda s: s.fill(s.prefix, 500), after=has_keys(0)),
    Row("HTTP undo of 100 keys", undo, None),
    *requests("delete of a prefix", lambda s, _: grpc("DeleteRange", f'"deleted":"{s.size}"', **under(s.prefix)),
              lambda s, _: http("DELETE", f"/v1/kv?prefix={s.prefix}"), count=1, before=fill_row, after=has_keys(0)),
]
VALUES = [
    *requests("put of a large value", lambda s, n: put(key(s.prefix, n), "v" * s.size),
              lambda s, n: http("PUT", f"/v1/kv/{key(s.prefix, n)}", "v" * s.size), gateway=True, count=50, after=has_keys(50)),
    *requests("get of a large value", lambda s, n: get(key(s.prefix, 0)),
              lambda s, _: http("GET", f"/v1/kv/{key(s.prefix, 0)}", "", VALUE, s.size // len(VALUE)),
              gateway=True, count=200, before=lambda s: s.fill(s.prefix, 1, "v" * s.size)),
    *heavy_writes("return a large value", take, take_by_http, fill_values, keys_after=0),
]
OLD_REVISIONS = [
    shared("gRPC range at an old revision", old_range(limit=0, count=3)),
    shared("gRPC page at an old revision", old_range(limit=PAGE_KEYS, count=20)),
]
KEY_COUNTS = (5000, 50_000)
SCENARIOS = [
    Scenario("keys", KEY_COUNTS, fill_store, READS + MAINTENANCE),
    Scenario("keys", KEY_COUNTS, fill_store, WRITES),
    Scenario("keys", KEY_COUNTS, nothing, OLD_REVISIONS),
    Scenario("keys", (200, 2000), fill_store,
             heavy_writes("visit all keys", queue_behind_all, check_all, connect_writers, keys_after=WRITERS)),
    Scenario("bytes", (10_000, 100_000), nothing, VALUES),
    Scenario("keys", (10_000, 100_000), nothing, [shared("restart until ready", restart, ("cpu", "wall"))]),
]
