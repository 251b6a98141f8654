"""Measures the fixed costs of a cluster: compared with an empty server, and under a light load."""

import itertools
import time

from support.members import Failed

from .. import pages
from ..bench import KEYS, VALUE_BYTES, collect
from ..servers import EmptyServer
from .metrics import COSTS, LATENCIES, SWITCHES

# The requests per second of `light`, and the keys that they use.
LIGHT_RATE = 100
LIGHT_KEYS = 1000


def floors(bench):
    """Reads and writes beside an HTTP server that does nothing, and a loop of fdatasync."""
    reading = {f"reads-{clients}": (clients, ["--reads", "100"]) for clients in (1, 64)}
    writing = {f"writes-{clients}": (clients, []) for clients in (1, 64, 1000)}
    clusters = [*(bench.start_filled(system) for system in bench.systems), bench.start(EmptyServer)]
    # Writes cause snapshots in the background, which must not overlap with the reads or the syncs.
    results = bench.compare(clusters, reading)
    for system, values in bench.compare(clusters, writing).items():
        results[system] |= values
    bench.stop()
    disk = {}
    for _ in range(bench.pairs):
        collect(disk, "fdatasync", bench.fdatasync_floor())

    sync = disk["fdatasync"]
    text = f"\nA write of 512 bytes with its `fdatasync` takes {pages.spread(sync['p50'])} ms, and "
    text += f"{pages.spread(sync['cpu'])} µs of CPU time. The clusters have three members, and {KEYS:,} keys with "
    text += f"values of {VALUE_BYTES} bytes.\n"
    metrics = [*LATENCIES[:3], LATENCIES[4], COSTS[0], SWITCHES]
    for load, (clients, flags) in (reading | writing).items():
        text += f"\n{'Linearizable reads' if flags else 'Writes'}, clients: {clients:,}.\n\n"
        text += pages.compare(metrics if flags else [*metrics, COSTS[2]], results, load)
    return text, results | disk


def light(bench):
    """The CPU time of an idle cluster, and of one with few writes or linearizable reads."""
    clusters = [bench.start_filled(system, LIGHT_KEYS) for system in bench.grpc_systems]
    loads = {"writes": [], "linearizable reads": ["--reads", "100"]}
    results = {}
    for pair in range(bench.pairs):
        print(f"pair {pair + 1}", flush=True)
        costs = [cluster.cpu_cost() for cluster in clusters]
        time.sleep(bench.seconds)
        for cluster, before in zip(clusters, costs):
            collect(results, cluster.name, cpu_cost_since(cluster, before, bench.seconds), "idle")
        for (load, flags), cluster in itertools.product(loads.items(), clusters):
            collect(results, cluster.name, cost_per_request(bench, cluster, flags), load)
    metrics = [("CPU of all servers per second", "cpu", "ms"), ("context switches of all servers", "switches", "1/s")]
    text = "\nThree idle members:\n\n" + pages.compare(metrics, results, "idle")
    metrics = [("CPU of all servers per operation", "cpu", "ms"), SWITCHES, *LATENCIES[1:3]]
    for load in loads:
        text += f"\n{LIGHT_RATE} {load} per second from one etcd client:\n\n" + pages.compare(metrics, results, load)
    return text, results


def cost_per_request(bench, cluster, flags):
    """Sends LIGHT_RATE requests per second. Returns {metric: value}."""
    load = ["--keys", str(LIGHT_KEYS), "--rate", str(LIGHT_RATE), "--warm-up", "0s", "--duration", f"{bench.seconds}s"]
    # The requests that find the leader must not count.
    leader = cluster.leader()
    before = cluster.cpu_cost()
    report = bench.generator.run(cluster, *load, *flags, clients=1, leader=leader)
    cost = cpu_cost_since(cluster, before, report["operations"])
    if report["failed"]:
        raise Failed(f"{cluster.name}: requests have failed under a light load: {report['failures']}")
    latency = (report["writes"] or report["reads"])["latency"]
    return cost | {"p50": latency["p50_us"] / 1000, "p99": latency["p99_us"] / 1000}


def cpu_cost_since(cluster, before, count):
    """Returns the CPU milliseconds and context switches for each of `count` seconds or operations."""
    after = cluster.cpu_cost()
    return {
        "cpu": 1000 * (after["cpu"] - before["cpu"]) / count,
        "switches": (after["switches"] - before["switches"]) / count,
    }
