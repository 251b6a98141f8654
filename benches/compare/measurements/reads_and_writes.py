"""Measures the throughput, latency and costs of plain reads and writes."""

import itertools
import statistics

from .. import pages
from ..bench import KEYS, SUSTAINED_SHARE, VALUE_BYTES, collect
from ..secure import PlainRaftkv, SecureEtcd, SecureRaftkv
from ..servers import Etcd
from .metrics import COSTS, LATENCIES, READ_COSTS, SWITCHES

# The writes per second that `latency` offers, until a system is saturated in all runs.
OFFERED_RATES = [1000 * rate for rate in (1, 2, 4, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512)]
WRITES_AND_READS = {"writes": (64, []), "reads": (64, ["--reads", "100"])}


def writes(bench):
    """Throughput, latency and costs of writes."""
    loads = {clients: (clients, []) for clients in (64, 1000)}
    results = bench.compare([bench.start_filled(system) for system in bench.systems], loads)
    text = ""
    for clients in loads:
        text += f"\nThree members, {clients:,} clients, values of {VALUE_BYTES} bytes, {KEYS:,} keys, "
        text += "sent to the leader:\n\n" + pages.compare(LATENCIES + COSTS, results, clients)
    return text, results


def latency(bench):
    """Latency of writes in an open loop, at rising rates until each system is saturated."""
    clusters = [bench.start(system, 3) for system in bench.grpc_systems]
    results, curves, offered = {}, {}, []
    for rate in itertools.takewhile(lambda _: clusters, OFFERED_RATES):
        print(f"{rate:,} writes per second", flush=True)
        offered.append(rate)
        for _, cluster in itertools.product(range(bench.pairs), clusters):
            collect(results, cluster.name, bench.generator.offer(cluster, bench.seconds, rate), rate)
        for cluster in list(clusters):
            values = results[cluster.name]
            p50, p99 = (statistics.median(values[f"{rate}-{metric}"]) for metric in ("p50", "p99"))
            curves.setdefault(cluster.name, []).append((rate, p50, p99))
            if max(values[f"{rate}-rate"]) < SUSTAINED_SHARE * rate:
                cluster.stop()
                clusters.remove(cluster)
    pages.latency_chart("latency.svg", "Write latency with three members: p99 (solid) and median (dashed)", curves)
    text = f"\nThree members, gRPC clients, values of {VALUE_BYTES} bytes, {KEYS:,} keys, sent to the leader:\n\n"
    text += f"![Write latency against offered load]({pages.PLOTS}/latency.svg)\n"
    for title, key, unit in [*LATENCIES[:3], LATENCIES[4]]:
        metrics = [(f"{title} at {rate:,} per second", f"{rate}-{key}", unit) for rate in offered]
        text += "\n" + pages.compare(metrics, results)
    return text, results


def reads(bench):
    """Throughput, latency and costs of linearizable and of stale reads."""
    loads = {name: (64, ["--reads", "100", "--consistency", name]) for name in ("linearizable", "stale")}
    results = bench.compare([bench.start_filled(system) for system in bench.systems], loads)
    text = ""
    for consistency in loads:
        text += f"\nThree members, 64 clients, {consistency} reads of {VALUE_BYTES} bytes from the leader"
        text += " (serializable in etcd)" if consistency == "stale" else ""
        text += ":\n\n" + pages.compare(LATENCIES + READ_COSTS, results, consistency)
    return text, results


def secure(bench):
    """What TLS and authentication cost, and the same load on an equally secured etcd."""
    keys = 10_000
    systems = [SecureRaftkv, PlainRaftkv, *([SecureEtcd] if Etcd in bench.systems else [])]
    results = bench.compare([bench.start_filled(system, keys) for system in systems], WRITES_AND_READS, keys)
    text = "\nClients use TLS and are a user with a password and a role for a prefix, and members use mutual TLS. "
    text += "`plain` is raftkv without any of these. Reads are linearizable.\n"
    for kind in WRITES_AND_READS:
        text += f"\nThree members, 64 clients, {kind} of {VALUE_BYTES} bytes, {keys:,} keys, sent to the leader:\n\n"
        text += pages.compare(LATENCIES + READ_COSTS, results, kind)
    return text, results


def api(bench):
    """The same etcd clients on both systems: writes, linearizable reads, ranges and watches."""
    clusters = [bench.start_filled(system) for system in bench.grpc_systems]
    results = bench.compare(clusters, WRITES_AND_READS)
    for load, _, cluster in itertools.product(("watch", "range"), range(bench.pairs), clusters):
        collect(results, cluster.name, bench.client(load, cluster), load)
    metrics = []
    for kind in WRITES_AND_READS:
        metrics.append((f"{kind}, 64 clients", f"{kind}-rate", "1/s"))
        metrics.append((f"CPU of all servers, 100,000 {kind}", f"{kind}-cpu", "s"))
    metrics.append(("ranges of 1000 keys, 64 clients", "range-rate", "1/s"))
    metrics += [(f"{p} from a write to its event, 1000 watchers", f"watch-{p}", "ms") for p in ("p50", "p99")]
    metrics.append(("events that did not arrive", "watch-lost", ""))
    text = f"\nThree members, values of {VALUE_BYTES} bytes, {KEYS:,} keys, linearizable reads. Clients use gRPC and share "
    return text + "four connections to the leader:\n\n" + pages.compare(metrics, results), results


def large_values(bench):
    """Writes of 1 to 256 KiB from etcd clients. Each run has a new cluster, so that no snapshot
    of an earlier run competes for the disk."""
    text, results = "", {}
    for kib, keys in ((1, 100_000), (16, 10_000), (256, 1000)):
        flags = ["--keys", str(keys), "--value-bytes", str(kib << 10)]
        for pair, system in itertools.product(range(bench.pairs), bench.grpc_systems):
            print(f"pair {pair + 1}: {system.name}, {kib} KiB", flush=True)
            values = bench.generator.measure(bench.start(system, 3), bench.seconds, *flags)
            bench.stop()
            if "written" in values:
                values["amplification"] = values["written"] / 3 / (kib << 10)
            collect(results, system.name, values, kib)
        metrics = [*LATENCIES, COSTS[0], ("disk bytes per stored byte and member", "amplification", "")]
        text += f"\nThree members, 64 gRPC clients, values of {kib} KiB, {keys:,} keys:\n\n"
        text += pages.compare(metrics, results, kib)
    return text, results


def lone(bench):
    """Latency of a single client that sends one write at a time."""
    results = bench.compare([bench.start(system, 3) for system in bench.systems], {"writes": (1, [])})
    metrics = [*LATENCIES[:3], COSTS[0], SWITCHES]
    return "\nThree members, one client:\n\n" + pages.compare(metrics, results, "writes"), results
