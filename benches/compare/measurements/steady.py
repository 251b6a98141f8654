"""Measures writes for two minutes, which shows the costs that a run of seconds never reaches.

Stored results, for example, accumulate for a minute, and only then begin to expire."""

import statistics
from collections.abc import Iterator
from typing import NamedTuple, Union

from .. import pages
from ..bench import KEYS, VALUE_BYTES, Bench, collect
from ..go import build_go, run_go
from ..secure import SecureEtcd, SecureRaftkv
from ..servers import Etcd, Node, Previous, Raftkv

Results = dict[str, dict[str, list[float]]]
System = Union[Raftkv, Etcd]

SECONDS = 120
INTERVALS = 12
SESSIONS = 10_000


class Load(NamedTuple):
    """The writes of 64 clients."""

    title: str
    # The value for `raftkv bench --writes`.
    writes: str
    keys: int = KEYS
    is_secure: bool = False


LOADS = {
    "plain": Load("Plain writes", "plain"),
    "idempotent": Load("Writes with an `Idempotency-Key`", "idempotent"),
    "client": Load("Writes of the Rust client with TLS and a login", "client", is_secure=True),
    "sessions": Load("Writes of sessions with a sliding TTL", "session", keys=SESSIONS),
}
# The figures of the steady state, as (title, key, unit).
METRICS = [
    ("writes", "rate", "1/s"),
    ("highest p99", "p99", "ms"),
    ("CPU of all servers per write", "cpu", "µs"),
    ("peak memory", "memory", "MB"),
    ("failed writes", "failed", ""),
]


class Interval(NamedTuple):
    """The figures of one part of a run."""

    writes: float
    failed: float
    rate: float
    p99: float
    cpu: float
    # The resident memory of the largest member at the end of the interval, and its peak so far.
    memory: float
    peak_memory: float


class SecurePrevious(SecureRaftkv):
    """Another build of raftkv, from --previous."""

    name = program = "previous"


def steady(bench: Bench) -> tuple[str, Results]:
    """Each run has a new cluster."""
    results: Results = {}
    names = [name for name in LOADS if not bench.loads or name in bench.loads]
    seconds = bench.steady_seconds / INTERVALS
    for pair in range(bench.long_pairs):
        runs: dict[tuple[type[System], Load], list[Interval]] = {}
        for name in names:
            for system, load in systems(bench, LOADS[name]):
                if (system, load) not in runs:
                    print(f"pair {pair + 1}, {name}: {system.name}", flush=True)
                    runs[system, load] = run(bench, system, load, seconds)
                figures = steady_state(runs[system, load]) | over_time(runs[system, load])
                collect(results, system.name, {key: round(value, 3) for key, value in figures.items()}, name)
    return "".join(section(name, results, seconds) for name in names), results


def systems(bench: Bench, load: Load) -> Iterator[tuple[type[System], Load]]:
    """Yields each system with its form of a load."""
    ours: tuple[type[Raftkv], ...] = (SecureRaftkv, SecurePrevious) if load.is_secure else (Raftkv, Previous)
    yield from ((system, load) for system in ours if bench.programs.get(system.program))
    if Etcd in bench.systems:
        # etcd has no idempotency keys, so one run stands beside both loads.
        yield SecureEtcd if load.is_secure else Etcd, LOADS["plain"] if load.writes == "idempotent" else load


def run(bench: Bench, system: type[System], load: Load, seconds: float) -> list[Interval]:
    if load.writes == "session":
        if issubclass(system, Etcd):
            # Otherwise the build would lengthen the first interval.
            build_go("clients")
        cluster = bench.start(system, 3)
    else:
        cluster = bench.start_filled(system, min(load.keys, bench.many_keys))
    leader = cluster.leader()
    intervals = [measure(bench, cluster, leader, load, seconds) for _ in range(INTERVALS)]
    bench.stop()
    return intervals


def measure(bench: Bench, cluster: System, leader: Node, load: Load, seconds: float) -> Interval:
    """Runs one interval. Its clients connect anew, which pauses the load for some milliseconds."""
    duration = f"{round(1000 * seconds)}ms"
    keys = min(load.keys, bench.many_keys)
    before = cluster.cpu_cost()["cpu"]
    if isinstance(cluster, Etcd) and load.writes == "session":
        flags = [f"-duration={duration}", f"-keys={keys}", f"-value-bytes={VALUE_BYTES}"]
        values = run_go("clients", *flags, "sessions", *[f"http://127.0.0.1:{leader.port}"] * 4)
        # The Go client exits at its first failure.
        writes, failed, rate, p99 = values["requests"], 0, values["rate"], values["p99"]
    else:
        flags = ["--warm-up", "0s", "--duration", duration, "--keys", str(keys), "--value-bytes", str(VALUE_BYTES)]
        flags += [] if isinstance(cluster, Etcd) else ["--writes", load.writes]
        report = bench.generator.run(cluster, *flags, leader=leader)
        writes, failed, rate = report["operations"], report["failed"], report["operations_per_second"]
        p99 = report["writes"]["latency"]["p99_us"] / 1000
        if failed:
            print(f"{cluster.name}: {report['failures']}", flush=True)
    cpu = 1e6 * (cluster.cpu_cost()["cpu"] - before) / writes
    memory = max(node.memory_bytes("VmRSS") for node in cluster.nodes)
    return Interval(writes, failed, rate, p99, cpu, memory / 1e6, cluster.peak_bytes() / 1e6)


def steady_state(intervals: list[Interval]) -> dict[str, float]:
    """Returns the figures of the second half of a run. Memory and failures cover all of it."""
    late = intervals[len(intervals) // 2:]
    return {
        "rate": statistics.mean(interval.rate for interval in late),
        "p99": max(interval.p99 for interval in late),
        "cpu": sum(interval.cpu * interval.writes for interval in late) / sum(interval.writes for interval in late),
        "memory": intervals[-1].peak_memory,
        "failed": sum(interval.failed for interval in intervals),
    }


def over_time(intervals: list[Interval]) -> dict[str, float]:
    """Returns the figures of each interval, with the keys `METRIC-NUMBER`."""
    numbered = enumerate(intervals, start=1)
    return {f"{key}-{number}": getattr(interval, key) for number, interval in numbered for _, key, _ in METRICS}


def section(name: str, results: Results, seconds: float) -> str:
    """Returns the steady state of a load, and a table with the medians of each interval."""
    columns = [("writes/s", "rate"), ("p99, ms", "p99"), ("CPU, µs", "cpu"), ("memory, MB", "memory")]
    head = ["until", *(f"{system} {title}" for title, _ in columns for system in results)]
    rows = []
    for number in range(1, INTERVALS + 1):
        cells = [values[f"{name}-{key}-{number}"] for _, key in columns for values in results.values()]
        rows.append([f"{number * seconds:.3g} s", *(pages.number(statistics.median(runs)) for runs in cells)])
    return f"\n## {LOADS[name].title}\n\n{pages.compare(METRICS, results, name)}\n{pages.table(head, rows)}"
