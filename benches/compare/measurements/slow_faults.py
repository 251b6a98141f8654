"""The rows of `slow-faults`. Each run starts a cluster, and makes some of its members slow under a
light load. clients/faults.go and clients/links.go delay the syncs and the traffic."""

import itertools
import json
import signal
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from support.members import CONNECTION_ERRORS, Failed

from .. import pages
from ..bench import collect
from ..go import build_go, warm_up
from ..servers import HOME

# Most faults outlast the locks' TTL of 10 s. The load then continues while the cluster recovers.
FAULT_SECONDS = 15
# A short stall ends before the request timeout. A long one outlasts several of them.
SHORT_SECONDS = 3
LONG_SECONDS = 30
RECOVERY_SECONDS = 5
# Writes per second, and reads per second.
RATE = 20
# A member that is short of CPU runs, and then pauses, as in a container that has used up its quota.
RUN_SECONDS = 0.02
PAUSE_SECONDS = 0.18

# The keys are those of `fault` in clients/faults.go.
SLOW_DISK = {"sync_millis": 200}
STALLED_DISK = {"sync_millis": 1000 * LONG_SECONDS}
DELAYED_LINK = {"round_trip_millis": 200}
# The writes need 160 kbit/s for each follower. So the link suffices for a follower, but not for the leader.
NARROW_LINK = {"kilobits_per_second": 256}
# `throttle` applies this one.
SHORT_OF_CPU = {}

# Positions among the running nodes, of which the leader is the first.
LEADER, FOLLOWER, FOLLOWERS, ALL = (0,), (1,), (1, 2), (0, 1, 2)


class Row(NamedTuple):
    title: str
    fault: dict
    positions: tuple
    is_follower_down: bool = False
    seconds: int = FAULT_SECONDS
    # The fault reaches the members in the order of `positions`, at this interval.
    gap_seconds: float = 0
    recovery_seconds: int = RECOVERY_SECONDS
    # One of `loads` in clients/main.go.
    load: str = "application"
    value_bytes: int = 1000


ROWS = {
    "slow-disk-leader": Row("Slow disk, leader", SLOW_DISK, LEADER),
    "slow-disk-follower": Row("Slow disk, one follower", SLOW_DISK, FOLLOWER),
    "slow-disk-all": Row("Slow disk, all members", SLOW_DISK, ALL),
    "stalled-disk-leader": Row("Stalled disk, leader", STALLED_DISK, LEADER),
    "stalled-disk-follower": Row("Stalled disk, one follower", STALLED_DISK, FOLLOWER),
    "stalled-disk-all": Row("Stalled disk, all members", STALLED_DISK, ALL),
    "stalled-disk-one-down": Row("Stalled disk, one follower; the other is down", STALLED_DISK, FOLLOWER, True),
    "two-stalls-follower-first": Row("Stalled disks in turn: follower, leader", STALLED_DISK, (1, 0), gap_seconds=0.3),
    "two-stalls-leader-first": Row("Stalled disks in turn: leader, follower", STALLED_DISK, (0, 1), gap_seconds=0.3),
    "short-stall-leader": Row("Disk stalled for 3 s, leader", STALLED_DISK, LEADER, seconds=SHORT_SECONDS),
    "short-stall-follower": Row("Disk stalled for 3 s, one follower", STALLED_DISK, FOLLOWER, seconds=SHORT_SECONDS),
    "short-stall-all": Row("Disk stalled for 3 s, all members", STALLED_DISK, ALL, seconds=SHORT_SECONDS),
    "long-stall-leader": Row("Disk stalled for 30 s, leader", STALLED_DISK, LEADER, seconds=LONG_SECONDS),
    "long-stall-follower": Row("Disk stalled for 30 s, one follower", STALLED_DISK, FOLLOWER, seconds=LONG_SECONDS),
    "long-stall-all": Row("Disk stalled for 30 s, all members", STALLED_DISK, ALL, seconds=LONG_SECONDS),
    "delayed-link-leader": Row("Delayed link, leader", DELAYED_LINK, LEADER),
    "delayed-link-follower": Row("Delayed link, one follower", DELAYED_LINK, FOLLOWER),
    "delayed-link-followers": Row("Delayed link, both followers", DELAYED_LINK, FOLLOWERS),
    "narrow-link-leader": Row("Narrow link, leader", NARROW_LINK, LEADER),
    "narrow-link-follower": Row("Narrow link, one follower", NARROW_LINK, FOLLOWER),
    "narrow-link-followers": Row("Narrow link, both followers", NARROW_LINK, FOLLOWERS),
    "cpu-leader": Row("Short of CPU, leader", SHORT_OF_CPU, LEADER),
    "cpu-follower": Row("Short of CPU, one follower", SHORT_OF_CPU, FOLLOWER),
    "cpu-followers": Row("Short of CPU, both followers", SHORT_OF_CPU, FOLLOWERS),
}
# The title of each metric.
COLUMNS = {
    "failed-writes": "failed writes",
    "failed-reads": "failed reads",
    "failed-events": "late events",
    "p99-writes": "p99 of writes, ms",
    "p99-reads": "p99 of reads, ms",
    "p99-events": "p99 of events, ms",
    "locks": "lost locks",
    "terms": "new terms",
}

# Two clusters that start at the same time would pick the same free ports.
starting = threading.Lock()


def under_slow_faults(bench):
    """Failed requests, latency and lost locks of a light load, while disks, links or CPUs are slow."""
    return under_faults(bench, ROWS, describe, bench.long_pairs)


def under_faults(bench, rows, describe, pairs):
    """Runs the rows that `--fault` selects, or all of them, `pairs` times for each system."""
    faults = [name for name in rows if not bench.faults or name in bench.faults]
    if not faults:
        raise Failed(f"--fault names none of its rows: use {', '.join(rows)}")
    build_go("clients")
    runs = list(itertools.product(range(pairs), faults, bench.systems))

    def attempt(pair, fault, system):
        try:
            values = measure(bench, system, rows[fault], f"{system.name}-{fault}-{pair + 1}")
        except (Failed, *CONNECTION_ERRORS) as error:  # The other rows are still worth their time.
            return error
        print(f"pair {pair + 1}: {system.name}, {fault}", flush=True)
        return values

    with ThreadPoolExecutor(bench.jobs) as pool:
        outcomes = list(pool.map(attempt, *zip(*runs)))
    results, errors = {system.name: {} for system in bench.systems}, ""
    for (_, fault, system), outcome in zip(runs, outcomes):
        if isinstance(outcome, Exception):
            errors += f"\n{system.name}, {fault}: {outcome}"
        else:
            collect(results, system.name, outcome, fault)
    text = f"\nThree members; runs of each system: {pairs}; clusters at a time: {bench.jobs}. "
    text += describe(faults, results)
    if errors:
        raise Failed(f"{text}\nThese runs have no results:{errors}")
    return text, results


def measure(bench, system, row, name):
    """Runs one row on a new cluster, whose files begin with `name`. Returns {metric: value}."""
    fault_file = HOME.resolve() / f"{name}.fault"
    remove_files(fault_file)
    injector = [build_go("clients"), f"-fault={fault_file}"]
    if "disk_bytes_per_second" in row.fault:
        injector.append("-count-writes")
    with starting:
        cluster = bench.create(system, 3, name)
        for node in cluster.nodes:
            node.command[:0] = [*injector, "exec"]
        cluster.separate([*injector, "links"])
        cluster.start_ready()
    try:
        return load_and_inject(cluster, row, fault_file)
    finally:
        cluster.stop()
        remove_files(fault_file)


def load_and_inject(cluster, row, fault_file):
    if row.is_follower_down:
        leader_first(cluster)[-1].stop()
    flags = [f"-duration={row.seconds + row.recovery_seconds}s", f"-rate={RATE}", f"-value-bytes={row.value_bytes}"]
    with warm_up(cluster, *flags, row.load) as load:
        nodes = leader_first(cluster)
        first_term = cluster.term(nodes[0])
        slow_nodes = [nodes[position] for position in row.positions]
        load.start()
        if row.fault is SHORT_OF_CPU:
            throttle(row, slow_nodes)
        else:
            inject(row, slow_nodes, fault_file)
        values = load.results()
    for node in nodes:
        if node.has_exited():
            raise Failed(f"{node.name} has exited: {node.last_log_line()}")
    return values | {"terms": cluster.term(cluster.leader()) - first_term}


def leader_first(cluster):
    leader = cluster.leader()
    return sorted((node for node in cluster.nodes if node.is_running()), key=lambda node: node is not leader)


def inject(row, nodes, fault_file):
    """Returns at the end of the fault. Fails unless it has delayed a sync or a packet of each node."""
    members = [{"pid": node.process.pid, "address": node.proxied_address()} for node in nodes]
    draft = fault_file.with_suffix(".draft")
    end = time.time() + row.seconds
    for count in range(1 if row.gap_seconds else len(members), len(members) + 1):
        draft.write_text(json.dumps(row.fault | {"members": members[:count], "end_millis": int(1000 * end)}))
        draft.rename(fault_file)
        time.sleep(row.gap_seconds)
    time.sleep(end - time.time())
    for node in nodes:
        if not fault_file.with_suffix(f".fault.{node.process.pid}").exists():
            raise Failed(f"the fault has not reached {node.name}")


def throttle(row, nodes):
    """Returns at the end of the fault."""
    end = time.monotonic() + row.seconds
    while time.monotonic() < end:
        for signal_number, seconds in ((signal.SIGSTOP, PAUSE_SECONDS), (signal.SIGCONT, RUN_SECONDS)):
            for node in nodes:
                node.process.send_signal(signal_number)
            time.sleep(seconds)


def remove_files(fault_file):
    for path in fault_file.parent.glob(f"{fault_file.name}*"):
        path.unlink()


def describe(names, results):
    """Returns the table, with a line for each of these rows and each system."""
    lines = []
    for name in names:
        for position, (system, values) in enumerate(results.items()):
            cells = [cell(values.get(f"{name}-{metric}")) for metric in COLUMNS]
            lines.append(["" if position else ROWS[name].title, system, *cells])
    text = f"A fault lasts {FAULT_SECONDS} s, unless its row says otherwise. A run has {RATE} writes and as many reads "
    text += f"per second, until {RECOVERY_SECONDS} s after the fault. Each running member has a watcher and a lock "
    text += "holder.\n\n"
    return text + pages.table(["", "system", *COLUMNS.values()], lines)


def cell(values):
    """Formats the median and the range as whole numbers."""
    if not values:
        return ""
    median = f"{statistics.median_high(values):,.0f}"
    return median if min(values) == max(values) else f"{median} ({min(values):,.0f}–{max(values):,.0f})"
