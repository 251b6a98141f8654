"""The rows of leases, watches, locks and elections."""

import time
from collections.abc import Callable

from support.members import Failed, wait_for

from .calls import KEY_FIELD, VALUE, Call, b64, grpc, http, key, put, stream, through_gateway, under, watch
from .keys import fill_row, has_keys
from .session import Session
from .table import Request, Row, Scenario, Step, nothing, requests, shared

TTL_SECONDS = 3600
# The shortest TTL that etcd grants.
SHORT_TTL_SECONDS = 2
CREATED = '"created":true'
WATCHERS_PER_STREAM = 100
OBSERVERS = 100
NEW_WAITERS = 100
TURNS = 20


def grant(s: Session, count: int, ttl: int = TTL_SECONDS) -> None:
    s.send(grpc("LeaseGrant", '"TTL"', ID=s.lease(number), TTL=ttl) for number in range(count))


def grant_shared(s: Session) -> None:
    """Grants the leases 1 to `size`, before the first row."""
    grant(s, s.size)


def renew_shared(s: Session) -> None:
    s.send([stream("LeaseKeepAlive", [{"ID": number + 1} for number in range(500)], '"TTL"', 500)])


def renew_on_stream(s: Session) -> None:
    """Sends first renewals on one stream, as etcd's client does."""
    grant(s, 500)
    with s.timed(500):
        s.send([stream("LeaseKeepAlive", [{"ID": s.lease(number)} for number in range(500)], '"TTL"', 500)])


def attach_keys(s: Session) -> None:
    grant(s, 1)
    s.fill(s.prefix, s.size, lease=s.lease(0))


def expire(s: Session) -> None:
    # The measurement starts shortly before the first expiry, to leave out the idle time.
    start = time.monotonic() + SHORT_TTL_SECONDS - 0.2
    grant(s, s.size, SHORT_TTL_SECONDS)
    if time.monotonic() > start:
        raise Failed("the grants took longer than their TTL: use an idle machine")
    time.sleep(start - time.monotonic())
    with s.timed(s.size):
        wait_for("the leases expire", lambda: not s.ask(grpc("LeaseLeases")).get("leases"), pause=0.4)


def open_watchers(s: Session, selection: Callable[[int], dict[str, str]]) -> None:
    selections = [selection(number) for number in range(s.size)]
    s.open(watch(selections[first:first + WATCHERS_PER_STREAM]) for first in range(0, s.size, WATCHERS_PER_STREAM))
    s.receive(CREATED, s.size)


def create_watchers(s: Session) -> None:
    with s.timed(s.size):
        open_watchers(s, lambda number: under(f"{key(s.prefix, number)}/"))


def open_nested(s: Session) -> None:
    """Opens watchers of which each range contains the next. All contain the key numbered `size`."""
    open_watchers(s, lambda number: {"key": b64(key("w/", number)), "range_end": b64(key("w/", 2 * s.size - number))})


def notify(s: Session, names: list[str], events: int, clients: int, arrives_as: Callable[[str], str] = b64) -> None:
    """Measures puts until the watchers have all their events."""
    value = f"value of {s.prefix}"
    with s.timed(len(names)):
        s.send((put(name, value) for name in names), clients)
        s.receive(arrives_as(value), events)


def notify_own_watcher(s: Session) -> None:
    open_watchers(s, lambda number: {"key": b64(key(s.prefix, number))})
    notify(s, [key(s.prefix, number) for number in range(500)], 500, clients=16)


def notify_streams(call: Callable[[Session], Call], greeting: str, arrives_as: Callable[[str], str]) -> Step:
    """Each watcher has its own connection."""

    def run(s: Session) -> None:
        s.open([call(s)] * s.size, separate=True)
        s.receive(greeting, s.size)
        notify(s, [f"{s.prefix}key"] * 10, 10 * s.size, 1, arrives_as)

    return run


def replay(call: Callable[[Session, int], Call]) -> Step:
    def run(s: Session) -> None:
        start = s.revision() + 1
        fill_row(s)
        with s.timed(s.size):
            s.open([call(s, start)])
            s.receive(KEY_FIELD, s.size)

    return run


def queue_name(s: Session) -> str:
    return s.prefix.rstrip("/")


def enqueue(s: Session) -> None:
    """Writes the keys of `size` waiters. Filling etcd's queue with real calls takes quadratic time."""
    s.send(put(f"{s.prefix}{lease:x}", "", lease=lease) for lease in range(1, s.size + 1))


def lock(s: Session, number: int) -> Call:
    return grpc("Lock", KEY_FIELD, name=b64(queue_name(s)), lease=s.lease(number))


def campaign(s: Session, number: int) -> Call:
    return grpc("Campaign", name=b64(queue_name(s)), lease=s.lease(number), value=b64("candidate"))


def await_queue(s: Session, length: int) -> None:
    def is_complete() -> bool:
        s.settle()
        return s.count(s.prefix) == length

    wait_for(f"the queue has {length} keys", is_complete, seconds=30)


def join_lock(request: Request) -> Step:
    def run(s: Session) -> None:
        grant(s, NEW_WAITERS)
        enqueue(s)
        with s.timed(NEW_WAITERS):
            s.open((request(s, number) for number in range(NEW_WAITERS)), separate=True)
            await_queue(s, s.size + NEW_WAITERS)

    return run


def line_up(s: Session, request: Request) -> None:
    """Queues a holder and `TURNS` waiting calls in the order of their leases, and `size` keys behind them."""
    grant(s, TURNS + 1)
    s.send([request(s, 0)])
    for number in range(1, TURNS + 1):
        s.open([request(s, number)])
        wait_for("a waiter has queued", lambda length=number + 1: s.count(s.prefix) == length, pause=0)
    enqueue(s)


def hand_over(s: Session) -> None:
    line_up(s, lock)
    with s.timed(TURNS):
        for number in range(TURNS):
            s.send([grpc("Unlock", key=b64(f"{s.prefix}{s.lease(number):x}"))])
            s.receive(b64(f"{s.prefix}{s.lease(number + 1):x}"), 1)


def observed_election(s: Session) -> dict[str, str]:
    """Starts an election with `size` further candidates and its observers. Returns the leader."""
    grant(s, TURNS + 1)
    leader: dict[str, str] = s.ask(campaign(s, 0))["leader"]
    enqueue(s)
    s.open([grpc("Observe", name=b64(queue_name(s)))] * OBSERVERS)
    s.receive(leader["key"], OBSERVERS)
    return leader


def join_election(s: Session) -> None:
    observed_election(s)
    with s.timed(TURNS):
        for number in range(1, TURNS + 1):
            s.open([campaign(s, number)])
            await_queue(s, s.size + 1 + number)


def proclaim(s: Session) -> None:
    leader = observed_election(s)
    with s.timed(TURNS):
        for number in range(TURNS):
            value = b64(f"proclamation {number:03}")
            s.send([grpc("Proclaim", leader=leader, value=value)])
            s.receive(value, OBSERVERS)


def resign(s: Session) -> None:
    line_up(s, campaign)
    with s.timed(TURNS):
        for number in range(TURNS):
            first = s.ask(grpc("Range", key=b64(f"{s.prefix}{s.lease(number):x}")))["kvs"][0]
            s.send([grpc("Resign", leader={"name": b64(queue_name(s)), "key": first["key"], "rev": first["create_revision"]})])
            s.receive(b64(f"{s.prefix}{s.lease(number + 1):x}"), 1)


LEASES = [
    *requests("LeaseLeases", lambda s, _: grpc("LeaseLeases", '"ID"', s.size), count=10, clients=1),
    *requests("LeaseTimeToLive", lambda _, n: grpc("LeaseTimeToLive", "grantedTTL", ID=n + 1),
              lambda _, n: http("GET", f"/v1/leases/{n + 1}", "", "ttl_ms"), gateway=True),
    *requests("LeaseKeepAlive, later renewal", lambda _, n: grpc("LeaseKeepAlive", '"TTL"', ID=n + 1),
              lambda _, n: http("POST", f"/v1/leases/{n + 1}", "", "ttl_ms"), gateway=True, before=renew_shared),
    shared("gRPC LeaseKeepAlive, first renewal", renew_on_stream),
    *requests("LeaseGrant", lambda *_: grpc("LeaseGrant", '"TTL"', TTL=TTL_SECONDS),
              lambda *_: http("POST", "/v1/leases?ttl=1h", "", "ttl_ms"), gateway=True),
    *requests("LeaseRevoke", lambda s, n: grpc("LeaseRevoke", ID=s.lease(n)),
              lambda s, n: http("DELETE", f"/v1/leases/{s.lease(n)}"), gateway=True, before=lambda s: grant(s, 500)),
    *requests("put with a lease", lambda s, n: put(key(s.prefix, n), lease=n + 1),
              lambda s, n: http("PUT", f"/v1/kv/{key(s.prefix, n)}?lease={n + 1}", VALUE), after=has_keys(500)),
    *requests("put with a TTL", None, lambda s, n: http("PUT", f"/v1/kv/{key(s.prefix, n)}?ttl=1h", VALUE), after=has_keys(500)),
]
OVERLAPPING_WATCHERS = [
    shared("gRPC put beside overlapping watchers, matches none", lambda s: notify(s, ["w/z"] * 500, 0, clients=16)),
    shared("gRPC put beside overlapping watchers, matches one",
           lambda s: notify(s, [key("w/", 2 * s.size - 1)] * 500, 500, clients=16)),
    shared("gRPC put beside overlapping watchers, matches one, one client",
           lambda s: notify(s, [key("w/", 2 * s.size - 1)] * 100, 100, clients=1)),
    shared("gRPC put beside overlapping watchers, matches all",
           lambda s: notify(s, [key("w/", s.size)] * 5, 5 * s.size, clients=1)),
]
NOTIFY_BY_GRPC = notify_streams(lambda s: watch([under(s.prefix)]), CREATED, b64)
WATCH_STREAMS = [
    shared("gRPC put to a stream for each watcher", NOTIFY_BY_GRPC),
    shared("gateway put to a stream for each watcher",
           notify_streams(lambda s: through_gateway(watch([under(s.prefix)])), CREATED, b64)),
    Row("HTTP put to a stream for each watcher",
        notify_streams(lambda s: http("GET", f"/v1/watch?prefix={s.prefix}&initial=true"), "event: progress", str), NOTIFY_BY_GRPC),
]
REPLAY_BY_GRPC = replay(lambda s, start: watch([under(s.prefix) | {"start_revision": start}]))
LARGE_CHANGES = [
    *requests("LeaseRevoke with keys", lambda s, _: grpc("LeaseRevoke", ID=s.lease(0)), count=1, before=attach_keys,
              after=has_keys(0)),
    shared("gRPC watch from an old revision, per event", REPLAY_BY_GRPC),
    Row("HTTP watch from an old revision, per event",
        replay(lambda s, start: http("GET", f"/v1/watch?prefix={s.prefix}&revision={start}")), REPLAY_BY_GRPC),
]
LOCKS = [
    *requests("free lock", lambda s, n: grpc("Lock", KEY_FIELD, name=b64(key(s.prefix, n)), lease=n + 1),
              lambda s, n: http("POST", f"/v1/locks/{queue_name(s)}-{n}?lease={n + 1}", "", "token"), gateway=True, count=300),
    shared("gRPC new lock waiter", join_lock(lock)),
    Row("HTTP new lock waiter", join_lock(lambda s, n: http("POST", f"/v1/locks/{queue_name(s)}?lease={s.lease(n)}&wait=60s")),
        join_lock(lock)),
    shared("gRPC Unlock with a hand-over", hand_over),
]
ELECTIONS = [
    shared(f"gRPC election join with {OBSERVERS} observers", join_election),
    shared(f"gRPC election Proclaim to {OBSERVERS} observers", proclaim),
    *requests("election Leader", lambda s, _: grpc("Leader", KEY_FIELD, name=b64(queue_name(s))), count=100, before=enqueue),
    shared("gRPC election Resign with a hand-over", resign),
]
SCENARIOS = [
    Scenario("leases", (1000, 10_000), grant_shared, LEASES),
    Scenario("leases", (100, 1000), nothing, [shared("gRPC expiry of a lease", expire)]),
    Scenario("watchers", (1000, 10_000), open_nested, OVERLAPPING_WATCHERS),
    Scenario("watchers", (1000, 10_000), nothing,
             [shared("gRPC new watcher", create_watchers), shared("gRPC put to the watcher of a key", notify_own_watcher)]),
    Scenario("watchers", (100, 1000), nothing, WATCH_STREAMS),
    Scenario("keys", (2000, 20_000), nothing, LARGE_CHANGES),
    Scenario("waiters", (300, 3000), grant_shared, LOCKS),
    Scenario("candidates", (100, 1000), grant_shared, ELECTIONS),
]
