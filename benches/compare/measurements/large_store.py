"""Measures memory usage, restart time and write throughput with a large store."""

import itertools
import signal
import subprocess
import time

from support.members import Failed, wait_for

from .. import pages
from ..bench import SUSTAINED_SHARE, collect
from .metrics import LATENCIES

# For the measurements with `--keys` and more keys.
SMALL_VALUE_BYTES = 100
# The load of `peak-memory` also ignores `--seconds`. It lasts until raftkv's history is full.
PEAK_DATA_BYTES = 300_000_000
PEAK_VALUE_BYTES = 3000
PEAK_RATE = 1500
PEAK_SECONDS = 15


def peak_memory(bench):
    """Peak memory of a member that has been filled with data, under steady overwrites and after reads."""
    keys = PEAK_DATA_BYTES // PEAK_VALUE_BYTES
    flags = ["--keys", str(keys), "--value-bytes", str(PEAK_VALUE_BYTES)]
    results = {}
    for pair, system in itertools.product(range(bench.long_pairs), bench.grpc_systems):
        print(f"pair {pair + 1}: {system.name}, peak memory", flush=True)
        cluster = bench.start(system, 3)
        bench.generator.fill(cluster, keys, PEAK_VALUE_BYTES)
        filled = cluster.peak_bytes() / 1e6
        values = bench.generator.offer(cluster, PEAK_SECONDS, PEAK_RATE, *flags)
        if values["rate"] < SUSTAINED_SHARE * PEAK_RATE:
            raise Failed(f"{system.name} takes only {values['rate']:.0f} of {PEAK_RATE} writes per second")
        written = cluster.peak_bytes() / 1e6
        # etcd maps its database, so a page counts toward its memory only after it has been read.
        bench.generator.visit(cluster, keys, "--reads", "100")
        read = cluster.peak_bytes() / 1e6
        collect(results, system.name, values | {"filled": filled, "written": written, "read": read})
        bench.stop()
    metrics = [
        ("peak memory of a member, after the fill", "filled", "MB"),
        ("the same after the overwrites", "written", "MB"),
        ("the same after each key has been read", "read", "MB"),
        *LATENCIES[:3],
        LATENCIES[4],
    ]
    text = f"\nThree members, {keys:,} keys with values of {PEAK_VALUE_BYTES:,} bytes, then {PEAK_RATE:,} overwrites "
    text += f"per second for {PEAK_SECONDS} s; runs of each system: {bench.long_pairs}.\n\n"
    return text + pages.compare(metrics, results), results


def memory(bench):
    """Memory and disk space of a large state, and how fast a follower without data and a restarted
    member get it."""
    results = {}
    for pair in range(bench.pairs):
        for system in bench.systems:
            print(f"pair {pair + 1}: {system.name}, {bench.many_keys:,} keys", flush=True)
            collect(results, system.name, large_state(bench, bench.create(system, 3)))
            bench.stop()
    metrics = [
        ("time to write all keys", "fill", "s"),
        ("memory of the leader after that", "resident", "MB"),
        ("peak memory of the leader", "peak", "MB"),
        ("disk space of the leader", "disk", "MB"),
        ("catch-up of a follower without data", "catch_up", "s"),
        ("restart of a member", "restart", "s"),
        ("peak memory during the restart", "restart_peak", "MB"),
    ]
    text = f"\nThree members, of which the third starts later; {bench.many_keys:,} keys with values of "
    return text + f"{SMALL_VALUE_BYTES} bytes, each written once:\n\n" + pages.compare(metrics, results), results


def large_state(bench, cluster):
    third = cluster.nodes[2]
    for node in cluster.nodes[:2]:
        wipe_and_start(cluster, node)
    for node in cluster.nodes[:2]:
        cluster.wait_ready(node)
    begin = time.monotonic()
    bench.generator.fill(cluster, bench.many_keys, SMALL_VALUE_BYTES)
    values = {"fill": time.monotonic() - begin}
    cluster.compact()
    leader = cluster.leader()
    values["resident"] = leader.memory_bytes("VmRSS") / 1e6
    values["peak"] = leader.memory_bytes("VmHWM") / 1e6
    values["disk"] = leader.disk_bytes() / 1e6
    index = cluster.applied(leader)
    begin = time.monotonic()
    wipe_and_start(cluster, third)
    wait_for("the third node has caught up", lambda: cluster.applied(third) >= index)
    values["catch_up"] = time.monotonic() - begin
    third.stop(signal.SIGTERM)
    begin = time.monotonic()
    third.start()
    wait_for("the third node is ready", lambda: cluster.is_ready(third) and cluster.applied(third) >= index)
    values["restart"] = time.monotonic() - begin
    values["restart_peak"] = third.memory_bytes("VmHWM") / 1e6
    return values


def wipe_and_start(cluster, node):
    subprocess.run(["rm", "-rf", str(node.dir)], check=True)
    cluster.start(cluster.nodes.index(node))


def growth(bench):
    """Writes to a store with 10,000 keys and to one with 10,000,000. Both clusters run during the
    whole measurement, and the load alternates between them."""
    results = {}
    for system in bench.systems:
        clusters = {}
        for keys in (10_000, 10_000_000):
            print(f"{system.name}: {keys:,} keys", flush=True)
            clusters[keys] = bench.start(system, 3, f"{system.name}-of-{keys}")
            bench.generator.fill(clusters[keys], keys, SMALL_VALUE_BYTES)
            clusters[keys].wait_idle()
        for pair in range(bench.pairs):
            for keys, cluster in clusters.items():
                print(f"pair {pair + 1}: {system.name}, {keys:,} keys", flush=True)
                flags = ["--keys", str(keys), "--value-bytes", str(SMALL_VALUE_BYTES)]
                measured = bench.generator.measure(cluster, bench.seconds, *flags)
                collect(results, system.name, {f"{key}-{keys}": value for key, value in measured.items()})
        values = results[system.name]
        values["rate-ratio"] = pages.ratios(values["rate-10000000"], values["rate-10000"])
        values["cpu-ratio"] = pages.ratios(values["cpu-10000000"], values["cpu-10000"])
        bench.stop()
    metrics = [
        ("writes with 10,000 keys", "rate-10000", "1/s"),
        ("writes with 10,000,000 keys", "rate-10000000", "1/s"),
        ("ratio", "rate-ratio", ""),
        ("CPU with 10,000 keys, 100,000 writes", "cpu-10000", "s"),
        ("CPU with 10,000,000 keys, 100,000 writes", "cpu-10000000", "s"),
        ("ratio", "cpu-ratio", ""),
        ("peak memory of a member", "memory-10000000", "MB"),
    ]
    text = "\nThree members, 64 clients:\n\n" + pages.compare(metrics, results)
    (small, _), (large, independent) = bench.memory_floor(10), bench.memory_floor(2000)
    text += f"\nThe floor: a read at a random address takes {small:.0f} ns in 10 MB and {large:.0f} ns in 2 GB if its "
    return text + f"address depends on the read before it. Independent reads take {independent:.0f} ns each in 2 GB.\n", results
