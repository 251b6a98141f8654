"""The measurements of `scripts/bench`. Each one alternates between the systems (A B A B …).
It returns its markdown, and its numbers as {system: {key: [value]}}. The caller stops the remaining
clusters."""

import itertools
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from support.members import CONNECTION_ERRORS, Failed, wait_for

from . import catch_up, pages, peer_bytes, redis, saturation, slow_faults
from .go import build_go, run_go, warm_up
from .load import Generator
from .secure import PlainRaftkv, SecureEtcd, SecureRaftkv
from .servers import (
    HOME, ApiServer, CompactingEtcd, EmptyServer, Etcd, Previous, PreviousGrpc, Raftkv, RaftkvGrpc, run, written_bytes,
)

KEYS = 100_000
VALUE_BYTES = 128
# For the measurements with `--keys` and more keys.
SMALL_VALUE_BYTES = 100
# While a cluster starts or elects a leader, a write without a response is retried after this timeout.
RETRY_SECONDS = 0.05
# A cluster runs undisturbed for this long before its leader fails.
STEADY_SECONDS = 1.5
OVERLOAD_SECONDS = 600
# The number of Kubernetes objects in a small store.
OBJECTS = 10_000
SLOW_SYNC_MILLIS = 4
# Writes per second. A system is saturated when it completes less than this share of them in all runs.
OFFERED_RATES = [1000 * rate for rate in (1, 2, 4, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512)]
SUSTAINED_SHARE = 0.9
# `space` overwrites 10 MB of data until it has sent about twice the quota.
QUOTA_MIB = 128
OVERWRITES = 25_000
OVERWRITTEN_KEYS = 1000
OVERWRITE_BYTES = 10_000
# The gRPC status with which both systems reject a write above the quota.
NO_SPACE = "grpc-status 8"
# A node that has lost its disk and exits is started this often, as a supervisor would do.
REJOIN_STARTS = 3
# The loads of `wear` ignore `--seconds`, because a short run would have too few requests.
WEAR_SECONDS = 10
# The load of `peak-memory` also ignores `--seconds`. It lasts until raftkv's history is full.
PEAK_DATA_BYTES = 300_000_000
PEAK_VALUE_BYTES = 3000
PEAK_RATE = 1500
PEAK_SECONDS = 15
# The requests per second of `light`, and the keys that they use.
LIGHT_RATE = 100
LIGHT_KEYS = 1000

# Title, key and unit of each metric.
LATENCIES = [
    ("operations", "rate", "1/s"),
    ("p50", "p50", "ms"),
    ("p99", "p99", "ms"),
    ("p99, corrected", "corrected_p99", "ms"),
    ("failed operations", "failed", ""),
]
COSTS = [
    ("CPU of all servers, 100,000 operations", "cpu", "s"),
    ("CPU of the load generator, 100,000 operations", "generator", "s"),
    ("fsyncs per operation", "syncs", ""),
    ("written to disk per operation", "written", "bytes"),
    ("peak memory of a member, since its start", "memory", "MB"),
]
SWITCHES = ("context switches of all servers per operation", "switches", "")
READ_COSTS = [metric for metric in COSTS if metric[1] in ("cpu", "generator", "memory")]
READS_OF_OBJECTS = [
    ("read of one object", "get-p50", "ms"),
    ("count of all objects", "count-p50", "ms"),
    ("page of 500, with the count", "page-p50", "ms"),
]
WRITES_AND_READS = {"writes": (64, []), "reads": (64, ["--reads", "100"])}
# A single client's median settles quickly, so these loads run for half the time.
LONE_LOADS = {"get", "count", "page", "old-page", "update"}


class Bench:
    """The programs and settings that all measurements share, and the running clusters."""

    def __init__(self, programs, pairs, seconds, trials, many_keys, faults, jobs, store_mb):
        self.programs, self.pairs, self.seconds = programs, pairs, seconds
        self.trials, self.many_keys = trials, many_keys
        self.faults, self.jobs, self.store_mb = faults, jobs, store_mb
        # For the measurements whose runs take much longer than `seconds`.
        self.long_pairs = (pairs + 1) // 2
        self.generator = Generator(programs["raftkv"])
        self.systems = [system for system in (Raftkv, Previous, Etcd) if programs.get(system.program)]
        self.grpc_systems = [system for system in (RaftkvGrpc, PreviousGrpc, Etcd) if programs.get(system.program)]
        self.running = []
        # The load average of the machine before the first measurement.
        self.load_before = 0.0

    def create(self, system, *args):
        """Returns a cluster that is not started yet. `stop` ends it."""
        cluster = system(self.programs[system.program], *args)
        self.running.append(cluster)
        return cluster

    def start(self, system, *args):
        """Returns a cluster that serves requests."""
        return self.create(system, *args).start_ready()

    def start_filled(self, system, keys=KEYS):
        """Returns an idle cluster of three members that has keys.

        If the clusters of all systems stay up, the runs of a pair are only seconds apart. The speed
        of a shared machine drifts within minutes."""
        cluster = self.start(system, 3)
        self.generator.fill(cluster, keys, VALUE_BYTES)
        cluster.wait_idle()
        return cluster

    def start_apart(self, system, round_trip_millis, sync_millis=0):
        """Returns a cluster of three members with time added to each round trip and to each sync."""
        cluster = self.create(system, 3)
        if sync_millis:
            cluster.slow_down(sync_millis)
        if round_trip_millis:
            cluster.separate([build_go("clients"), f"-round-trip={round_trip_millis}ms", "links"])
        return cluster.start_ready()

    def stop(self):
        """Stops all clusters."""
        for cluster in self.running:
            cluster.stop()
        self.running = []

    def client(self, load, cluster, nodes=None, keys=OBJECTS):
        """Runs a load of benches/compare/clients. Each of `nodes` gets a connection. By default, the
        leader gets four, as in etcd's benchmark."""
        endpoints = [f"http://127.0.0.1:{node.port}" for node in nodes or [cluster.leader()] * 4]
        seconds = self.seconds / 2 if load in LONE_LOADS else self.seconds
        before = cluster.cost()["cpu"]
        values = run_go("clients", f"-duration={seconds}s", f"-keys={keys}", load, *endpoints)
        if "requests" in values:
            values["cpu"] = 1e6 * (cluster.cost()["cpu"] - before) / values["requests"]
        return values

    def run_loads(self, results, cluster, loads, keys=OBJECTS, prefix=""):
        """Runs Kubernetes' loads against all members, the leader first. Collects each metric as
        `LOAD-METRIC`, after the prefix."""
        leader = cluster.leader()
        members = sorted(cluster.nodes, key=lambda node: node is not leader)
        for name in loads:
            load, at_follower, _ = name.partition(" at a follower")
            values = self.client(load, cluster, members[1:] if at_follower else members, keys)
            values["memory"] = cluster.peak_bytes() / 1e6
            collect(results, cluster.name, values, prefix + name)

    def fdatasync_floor(self):
        """Returns {metric: value} for one write of 512 bytes with its fdatasync."""
        cost = json.loads(run(self.programs["floors"], "fdatasync", HOME))
        return {"p50": cost["p50_us"] / 1000, "cpu": cost["cpu_us"]}

    def memory_floor(self, megabytes):
        """Returns the nanoseconds of a read at a random address, for dependent and for independent
        reads."""
        result = json.loads(run(self.programs["floors"], "memory", megabytes))
        return result["dependent"], result["independent"]

    def compare(self, clusters, loads, keys=KEYS):
        """Puts each load of {load: (clients, flags)} on each cluster, `pairs` times. Collects each
        metric as `LOAD-METRIC`."""
        results, state = {}, ["--keys", str(keys), "--value-bytes", str(VALUE_BYTES)]
        for pair in range(self.pairs):
            print(f"pair {pair + 1}", flush=True)
            for load, (clients, flags) in loads.items():
                for cluster in clusters:
                    values = self.generator.measure(cluster, self.seconds, *state, *flags, clients=clients)
                    collect(results, cluster.name, values, load)
        return results


def collect(results, system, values, load=None):
    """Appends {metric: value} to {system: {key: [values]}}. The key is the metric, or `LOAD-METRIC`."""
    for metric, value in values.items():
        key = metric if load is None else f"{load}-{metric}"
        results.setdefault(system, {}).setdefault(key, []).append(round(value, 6))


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
    text += "![Write latency against offered load](latency.svg)\n"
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


def kubernetes(bench):
    """A Kubernetes API server whose objects are created, updated, watched, listed and deleted."""
    binary = os.environ.get("KUBE_APISERVER_BIN") or build_api_server()
    build_go("kubernetes")
    results = {}
    for pair, system in itertools.product(range(bench.long_pairs), bench.systems):
        print(f"pair {pair + 1}: {system.name}, Kubernetes", flush=True)
        cluster = bench.start(system, 3)
        server = ApiServer(binary, cluster)
        try:
            server.start_ready()
            before = cluster.cost()["cpu"]
            load = run_go("kubernetes", server.url, server.TOKEN)
            cpu = cluster.cost()["cpu"] - before
        finally:
            server.stop()
        bench.stop()
        collect(results, system.name, {"rate": load["rate"], "cpu": 1e4 * cpu / load["requests"]})
    metrics = [
        ("requests to Kubernetes", "rate", "1/s"),
        ("CPU of all store members, 10,000 requests", "cpu", "s"),
    ]
    text = f"\nThree members, and one API server of {run(binary, '--version').strip()}; "
    return text + f"runs of each system: {bench.long_pairs}.\n\n" + pages.compare(metrics, results), results


def objects(bench):
    """The requests that Kubernetes sends, without an API server, and lease renewals."""
    results = {}
    for pair in range(bench.pairs):
        for system in bench.systems:
            print(f"pair {pair + 1}: {system.name}, {OBJECTS:,} objects", flush=True)
            loads = ["create", "steady", "get", "page", "count", "saturated", "grant", "put", "renew"]
            bench.run_loads(results, bench.start(system, 3), loads)
            bench.stop()
    metrics = [
        ("updates, 256 in flight", "saturated-rate", "1/s"),
        ("CPU of all servers for each", "saturated-cpu", "µs"),
        ("p50 of 1,000 updates per second", "steady-p50", "ms"),
        ("CPU of all servers for each", "steady-cpu", "µs"),
        ("p50 of 1,000 plain writes per second", "put-p50", "ms"),
        ("CPU of all servers for each", "put-cpu", "µs"),
        ("p50 of 1,000 lease renewals per second", "renew-p50", "ms"),
        ("CPU of all servers for each", "renew-cpu", "µs"),
        *READS_OF_OBJECTS,
        ("peak memory of a member, after the updates", "saturated-memory", "MB"),
    ]
    return f"\nThree members, {OBJECTS:,} objects:\n\n" + pages.compare(metrics, results), results


def lists(bench):
    """Pages, counts and a whole list in a large store."""
    results = {}
    for pair in range(bench.long_pairs):
        for system in bench.systems:
            print(f"pair {pair + 1}: {system.name}, {bench.many_keys:,} objects", flush=True)
            cluster = bench.start(system, 3)
            bench.run_loads(results, cluster, ["create"], bench.many_keys)
            cluster.wait_idle()
            bench.run_loads(results, cluster, ["get", "page", "count", "old-page", "list"], bench.many_keys)
            bench.stop()
    metrics = [
        *READS_OF_OBJECTS,
        ("the same at a revision 40,000 writes ago", "old-page-p50", "ms"),
        ("whole list in pages of 500, beside 1,000 updates per second", "list-seconds", "s"),
        ("p99 of those updates", "list-p99", "ms"),
        ("peak memory of a member", "list-memory", "MB"),
    ]
    text = f"\nThree members, {bench.many_keys:,} objects; runs of each system: {bench.long_pairs}.\n\n"
    return text + pages.compare(metrics, results), results


def distance(bench):
    """Kubernetes' requests with slow links between the members, and slow disks."""
    text, results = "", {}
    loads = ["update", "update at a follower", "get", "get at a follower", "steady", "saturated"]
    for round_trip_millis in (2, 30):
        clusters = [bench.start_apart(system, round_trip_millis, SLOW_SYNC_MILLIS) for system in bench.systems]
        for cluster in clusters:
            bench.client("create", cluster)
        for pair, cluster in itertools.product(range(bench.pairs), clusters):
            print(f"pair {pair + 1}: {cluster.name}, {round_trip_millis} ms apart", flush=True)
            bench.run_loads(results, cluster, loads, prefix=f"{round_trip_millis}-")
        bench.stop()
        metrics = [
            ("p50 of one client's updates at the leader", "update-p50", "ms"),
            ("the same at a follower", "update at a follower-p50", "ms"),
            ("p50 of one client's reads at the leader", "get-p50", "ms"),
            ("the same at a follower", "get at a follower-p50", "ms"),
            ("p50 of 1,000 updates per second", "steady-p50", "ms"),
            ("p99 of those", "steady-p99", "ms"),
            ("updates, 256 in flight", "saturated-rate", "1/s"),
        ]
        text += f"\nThree members, a round trip of {round_trip_millis} ms between them, {SLOW_SYNC_MILLIS} ms more "
        text += f"for each sync, {OBJECTS:,} objects:\n\n" + pages.compare(metrics, results, round_trip_millis)
    return text, results


def build_api_server():
    """Returns the path of kube-apiserver. Building it takes half an hour on two cores."""
    program, source = HOME.resolve() / "kube-apiserver", HOME.resolve() / "kubernetes-source"
    if not program.exists():
        version = "1.37.2"
        download = ["go", "mod", "download", "-json", f"k8s.io/kubernetes@v{version}"]
        module = json.loads(subprocess.run(download, check=True, stdout=subprocess.PIPE).stdout)["Dir"]
        subprocess.run(["cp", "-r", "--no-preserve=mode", module, source], check=True)
        # The module lacks its staging directories, which are published as separate modules.
        mod = source / "go.mod"
        mod.write_text(re.sub(r"(k8s\.io/\S+) => \./staging/\S+", rf"\1 => \1 v0.{version[2:]}", mod.read_text()))
        (source / "go.work").unlink(missing_ok=True)
        set_version = f"-ldflags=-X k8s.io/component-base/version.gitVersion=v{version}"
        build = ["go", "build", "-C", source, "-mod=mod", set_version, "-o", program, "./cmd/kube-apiserver"]
        subprocess.run(build, check=True)
        shutil.rmtree(source)
    return str(program)


def lone(bench):
    """Latency of a single client that sends one write at a time."""
    results = bench.compare([bench.start(system, 3) for system in bench.systems], {"writes": (1, [])})
    metrics = [*LATENCIES[:3], COSTS[0], SWITCHES]
    return "\nThree members, one client:\n\n" + pages.compare(metrics, results, "writes"), results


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


def failover(bench):
    """Time from the failure of the leader until another node acknowledges a write. SIGSTOP stands
    for a machine that vanishes: its connections stay open and silent. The clusters of all systems
    run at the same time, and only one of them is under load."""
    results = {}
    clusters = [bench.start(system, 3) for system in bench.systems]
    for trial, failure in itertools.product(range(bench.trials), (signal.SIGKILL, signal.SIGSTOP)):
        time.sleep(STEADY_SECONDS)
        for cluster in clusters:
            leader = cluster.leader()
            survivor = next(node for node in cluster.nodes if node is not leader)
            begin = time.monotonic()
            leader.process.send_signal(failure)
            try:
                wait_for_write(cluster, survivor, f"failover-{trial}")
                collect(results, cluster.name, {failure.name: 1000 * (time.monotonic() - begin)})
            finally:
                leader.stop()
            leader.start()
            cluster.wait_ready(leader)
    bench.stop()
    text = f"\nThree members, trials: {bench.trials}. A write without a response is retried after "
    text += f"{RETRY_SECONDS * 1000:.0f} ms (to etcd through its gateway):\n\n"
    metrics = [
        ("kill -9 of the leader to the next write", "SIGKILL", "ms"),
        ("kill -STOP of the leader to the next write", "SIGSTOP", "ms"),
    ]
    return text + pages.compare(metrics, results), results


def overload(bench):
    """Elections while clients and other programs want more CPU time and disk bandwidth than there
    is. The raftkv clusters are under load at the same time."""
    small = ["--keys", "1000000", "--value-bytes", str(VALUE_BYTES)]
    loads = [(1024, small), (256, ["--keys", "1000", "--value-bytes", "65536"]), (1024, [*small, "--reads", "50"])]
    clusters = [bench.start(system, 3) for system in bench.systems if system is not Etcd]

    def count_elections(cluster):
        def term():
            return cluster.term(cluster.leader())

        first_term, operations, end = term(), 0, time.monotonic() + OVERLOAD_SECONDS
        for clients, flags in itertools.takewhile(lambda _: time.monotonic() < end, itertools.cycle(loads)):
            timing = ["--warm-up", "0s", "--duration", "20s", "--timeout", "20s"]
            operations += bench.generator.run(cluster, *timing, *flags, clients=clients)["operations"]
        return [cluster.name, str(term() - first_term), f"{operations:,}"]

    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(os.cpu_count())]
    try:
        with ThreadPoolExecutor() as pool:
            rows = list(pool.map(count_elections, clusters))
    finally:
        for process in busy:
            process.kill()
            process.wait()
    bench.stop()
    text = f"\nThree members for {OVERLOAD_SECONDS // 60} minutes, beside a busy loop for each CPU. The load changes "
    text += "every 20 s: 1024 writers of a million small values, 256 writers of 64 KiB, and 1024 clients that read "
    return text + "and write:\n\n" + pages.table(["", "elections", "operations"], rows), {}


def start(bench):
    """Time from the start of three new members to the first acknowledged write."""
    results = {}
    for trial in range(bench.trials):
        for system in bench.systems:
            cluster = bench.create(system, 3)
            begin = time.monotonic()
            cluster.start()
            wait_for_write(cluster, cluster.nodes[0], f"start-{trial}")
            collect(results, system.name, {"time": 1000 * (time.monotonic() - begin)})
            bench.stop()
    text = f"\nTrials: {bench.trials}. A write without a response is retried after {RETRY_SECONDS * 1000:.0f} ms:"
    metrics = [("start of three new members to the first write", "time", "ms")]
    return text + "\n\n" + pages.compare(metrics, results), results


def wait_for_write(cluster, node, key):
    wait_for("a write is acknowledged", lambda: cluster.write(node, key, RETRY_SECONDS), pause=0.005)


def space(bench):
    """Overwrites of the same keys under the same quota, while no client compacts."""
    systems = [*bench.grpc_systems, *([CompactingEtcd] if Etcd in bench.systems else [])]
    flags = ["--keys", str(OVERWRITTEN_KEYS), "--value-bytes", str(OVERWRITE_BYTES), "--stop-after", str(OVERWRITES)]
    flags += ["--warm-up", "0s", "--timeout", "300s"]
    results = {}
    for pair, system in itertools.product(range(bench.long_pairs), systems):
        print(f"pair {pair + 1}: {system.name}, overwrites", flush=True)
        cluster = bench.create(system, 3)
        cluster.set_quota(QUOTA_MIB << 20)
        report = bench.generator.run(cluster.start_ready(), *flags)
        rejected = report["failures"].get(NO_SPACE, 0)
        if report["operations"] + rejected != OVERWRITES:
            raise Failed(f"{system.name}: writes have failed for another reason than space: {report['failures']}")
        cluster.wait_idle()
        collect(results, system.name, {"rejected": rejected, "disk": cluster.leader().disk_bytes() / 1e6})
        bench.stop()
    metrics = [("writes rejected for lack of space", "rejected", ""), ("disk space of the leader", "disk", "MB")]
    text = f"\nThree members with a quota of {QUOTA_MIB} MiB, {OVERWRITES:,} writes of {OVERWRITE_BYTES:,} bytes to "
    text += f"{OVERWRITTEN_KEYS:,} keys; runs of each system: {bench.long_pairs}.\n\n"
    return text + pages.compare(metrics, results), results


def rejoin(bench):
    """Time until a follower votes again, after a restart with its usual command and without data."""
    results = {}
    for pair, system in itertools.product(range(bench.pairs), bench.systems):
        print(f"pair {pair + 1}: {system.name}, a lost disk", flush=True)
        cluster = bench.start(system, 3)
        bench.client("create", cluster)
        leader = cluster.leader()
        wiped, other = (node for node in cluster.nodes if node is not leader)
        wiped.stop()
        shutil.rmtree(wiped.dir)
        begin = time.monotonic()
        has_rejoined = any(starts_and_votes(cluster, wiped) for _ in range(REJOIN_STARTS))
        if has_rejoined:
            collect(results, system.name, {"time": time.monotonic() - begin})
            # Now a quorum needs the node that has rejoined.
            other.stop()
            wait_for_write(cluster, leader, "rejoined")
        collect(results, system.name, {"rejoined": 100 if has_rejoined else 0})
        bench.stop()
    metrics = [("members that rejoin", "rejoined", "%"), ("from the restart until the member votes", "time", "s")]
    text = f"\nThree members, {OBJECTS:,} objects. A member that exits at each of {REJOIN_STARTS} starts has no time:\n\n"
    return text + pages.compare(metrics, results), results


def starts_and_votes(cluster, node):
    """Starts a node. Returns true when it is ready and votes, and false when it exits."""

    def votes():
        return cluster.is_ready(node) and cluster.voters(node) == len(cluster.nodes)

    node.start()
    wait_for(f"{node.name} votes or exits", lambda: node.has_exited() or votes())
    if node.has_exited():
        print(f"{node.name} has exited: {node.last_log_line()}", flush=True)
        return False
    return True


def wear(bench):
    """What a member writes to its disk for each update and each lease renewal, at low rates. Only
    one cluster runs at a time, because the kernel counts for the whole disk."""
    results = {}
    for pair, system in itertools.product(range(bench.long_pairs), bench.systems):
        print(f"pair {pair + 1}: {system.name}, disk writes", flush=True)
        cluster = bench.start(system, 3)
        bench.client("create", cluster)
        for rate in (10, 100):
            collect(results, system.name, light_load(cluster, "light-update", rate), f"update-{rate}")
        bench.client("grant", cluster)
        collect(results, system.name, light_load(cluster, "light-renew", 10), "renew-10")
        before = kilobytes_per_node(cluster)
        time.sleep(WEAR_SECONDS)
        collect(results, system.name, {"idle": kilobytes_per_node(cluster) - before})
        bench.stop()
    metrics = [
        ("per update, at 10 per second", "update-10-written", "kB"),
        ("actual rate", "update-10-rate", "1/s"),
        ("per update, at 100 per second", "update-100-written", "kB"),
        ("actual rate", "update-100-rate", "1/s"),
        ("per lease renewal, at 10 per second", "renew-10-written", "kB"),
        ("actual rate", "renew-10-rate", "1/s"),
        (f"in {WEAR_SECONDS} s with leases and without requests", "idle", "kB"),
    ]
    text = f"\nWhat each of three members writes to disk, with {OBJECTS:,} objects. Each load runs for {WEAR_SECONDS} s; "
    return text + f"runs of each system: {bench.long_pairs}.\n\n" + pages.compare(metrics, results), results


def light_load(cluster, load, rate):
    """Runs a load at the leader. Returns its actual rate, and a node's kilobytes per request."""
    before = kilobytes_per_node(cluster)
    report = run_go("clients", f"-duration={WEAR_SECONDS}s", f"-rate={rate}", load, url_of(cluster))
    written = kilobytes_per_node(cluster) - before
    return {"rate": report["rate"], "written": written / report["requests"]}


def kilobytes_per_node(cluster):
    """Waits for delayed writes. Returns the disk's count of kilobytes, divided among the nodes."""
    cluster.wait_idle()
    return synced_kilobytes() / len(cluster.nodes)


def synced_kilobytes():
    """Syncs the file system. Returns the disk's count of kilobytes."""
    if written_bytes() is None:
        raise Failed(f"the kernel does not count the writes to {HOME}: put it on a block device")
    run("sync", "--file-system", HOME)
    return written_bytes() / 1000


def renewals(bench):
    """Leases that are renewed every third of their TTL, beside the loads of `objects` and `wear`,
    which mostly send a lease's first renewal."""
    results = {}
    for pair, system in itertools.product(range(bench.long_pairs), bench.systems):
        print(f"pair {pair + 1}: {system.name}, renewals", flush=True)
        for rate, seconds in ((1000, bench.seconds), (10, WEAR_SECONDS)):
            collect(results, system.name, regular_renewals(bench.start(system, 3), rate, seconds), f"regular-{rate}")
            bench.stop()
        cluster = bench.start(system, 3)
        bench.client("grant", cluster)
        collect(results, system.name, light_load(cluster, "light-renew", 10), "light-renew")
        bench.run_loads(results, cluster, ["renew"])
        bench.stop()

    def table(fast, slow):
        metrics = [
            ("p50 of 1,000 renewals per second", f"{fast}-p50", "ms"),
            ("CPU of all servers for each", f"{fast}-cpu", "µs"),
            ("actual rate", f"{fast}-rate", "1/s"),
            ("written to disk per renewal and member, at 10 per second", f"{slow}-written", "kB"),
            ("actual rate", f"{slow}-rate", "1/s"),
        ]
        return pages.compare(metrics, results)

    text = f"\nThree members; runs of each system: {bench.long_pairs}. Each lease has a TTL of 10 s, and is renewed "
    text += "every third of it:\n\n" + table("regular-1000", "regular-10")
    return text + "\nRandom leases out of 10,000, with a TTL of an hour:\n\n" + table("renew", "light-renew"), results


def regular_renewals(cluster, rate, seconds):
    """Returns {metric: value} for the renewals after each lease's first."""
    with warm_up(cluster, f"-duration={seconds}s", f"-rate={rate}", "regular-renew") as load:
        kilobytes = synced_kilobytes()
        cpu = cluster.cpu_cost()["cpu"]
        load.start()
        values = load.results()
    values["cpu"] = 1e6 * (cluster.cpu_cost()["cpu"] - cpu) / values["requests"]
    values["written"] = (synced_kilobytes() - kilobytes) / len(cluster.nodes) / values["requests"]
    return values


def under_slow_faults(bench):
    """Failed requests, latency and lost locks of a light load, while disks, links or CPUs are slow."""
    return under_faults(bench, slow_faults.ROWS, slow_faults.describe)


def under_saturation(bench):
    """What still succeeds, and how fast, while writes fill a link or a disk."""
    return under_faults(bench, saturation.ROWS, saturation.describe)


def under_faults(bench, rows, describe):
    """Runs the rows that `--fault` selects, or all of them."""
    faults = [name for name in rows if not bench.faults or name in bench.faults]
    if not faults:
        raise Failed(f"--fault names none of its rows: use {', '.join(rows)}")
    build_go("clients")
    runs = list(itertools.product(range(bench.long_pairs), faults, bench.systems))

    def attempt(pair, fault, system):
        try:
            values = slow_faults.measure(bench, system, rows[fault], f"{system.name}-{fault}-{pair + 1}")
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
    text = f"\nThree members; runs of each system: {bench.long_pairs}; clusters at a time: {bench.jobs}. "
    text += describe(faults, results)
    if errors:
        raise Failed(f"{text}\nThese runs have no results:{errors}")
    return text, results


def catch_up_after_outages(bench):
    """Bytes and time that a follower needs after an outage, and what that costs the cluster."""
    build_go("clients")
    keys = bench.store_mb * 1_000_000 // catch_up.VALUE_BYTES
    results = {}
    for pair, system in itertools.product(range(bench.long_pairs), bench.grpc_systems):
        cluster = bench.start(system, 3)
        bench.generator.fill(cluster, keys, catch_up.VALUE_BYTES)
        for percent in catch_up.MISSED_PERCENT:
            print(f"pair {pair + 1}: {system.name}, a follower misses {percent} %", flush=True)
            collect(results, system.name, catch_up.measure(bench.generator, cluster, keys * percent // 100), percent)
        bench.stop()
    text = f"\nThree members, {keys:,} keys with values of {catch_up.VALUE_BYTES:,} bytes; "
    text += f"runs of each system: {bench.long_pairs}.\n"
    for percent in catch_up.MISSED_PERCENT:
        text += f"\nThe follower misses {percent} % of the store, or {bench.store_mb * percent / 100:g} MB:\n\n"
        text += pages.compare(catch_up.METRICS, results, percent)
    return text, results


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


def bytes_between_members(bench):
    """The IP bytes that three members exchange, when idle and per request, without and with TLS."""
    secure_systems = [SecureRaftkv, *([SecureEtcd] if Etcd in bench.systems else [])]
    setups = {"without TLS": bench.systems, "with TLS and authentication": secure_systems}
    results = {setup: {} for setup in setups}
    for pair, (setup, systems) in itertools.product(range(bench.long_pairs), setups.items()):
        for system in systems:
            print(f"pair {pair + 1}: {system.name}, {setup}", flush=True)
            collect(results[setup], system.name, peer_bytes.measure(bench.start(system, 3), bench.seconds))
            bench.stop()
    text = f"\nThree members; runs of each system: {bench.long_pairs}. A request excludes the idle traffic.\n"
    for setup in setups:
        text += f"\nIP bytes on all links, {setup}:\n\n" + pages.compare(peer_bytes.METRICS, results[setup])
    return text, results


def watches(bench):
    """The rate at which etcd's client opens watches. Each run has a new cluster, so that no
    system is still closing the watches of an earlier run."""
    text, results = "", {}
    for millis in (0, 10):
        for pair, system in itertools.product(range(bench.pairs), bench.systems):
            print(f"pair {pair + 1}: {system.name}, {millis} ms apart", flush=True)
            bench.run_loads(results, bench.start_apart(system, millis), ["open-watches"], prefix=f"{millis}-")
            bench.stop()
        metrics = [("watches opened", "rate", "1/s"), *LATENCIES[1:3]]
        network = f"with a round trip of {millis} ms between them" if millis else "on loopback"
        text += f"\nThree members {network}:\n\n" + pages.compare(metrics, results, f"{millis}-open-watches")
    return text, results


def url_of(cluster):
    return f"http://127.0.0.1:{cluster.leader().port}"


def redis_mixes(bench):
    """Mixed requests on one shared connection, in raftkv and in Redis."""
    text, results = "", {}
    for sync_millis in redis.SYNC_MILLIS:
        clusters = []
        for arguments in ((redis.RaftkvRedis, 3), (redis.Redis,)):
            cluster = bench.create(*arguments)
            if sync_millis:
                cluster.slow_down(sync_millis)
            clusters.append(cluster.start_ready())
        for _, mix, cluster in itertools.product(range(bench.pairs), redis.MIXES, clusters):
            address = f"127.0.0.1:{cluster.redis_port()}"
            values = run_go("clients", f"-duration={bench.seconds / 2}s", "redis", address, *mix.split())
            collect(results, cluster.name, {mix: values["rate"]}, sync_millis)
        bench.stop()
        text += f"\nThe same with {sync_millis} ms more for each sync:\n" if sync_millis else ""
        text += "\n" + pages.compare([(redis.title(mix), mix, "1/s") for mix in redis.MIXES], results, sync_millis)
    version = re.search(r"v=(\S+)", run(bench.programs["Redis"], "--version"))[1]
    setup = f"The leader of three members, and one Redis {version} with `appendfsync always`."
    return f"\n{setup} One connection sends the requests of a row in turn:\n{text}", results


def wipe_and_start(cluster, node):
    subprocess.run(["rm", "-rf", str(node.dir)], check=True)
    cluster.start(cluster.nodes.index(node))


SPEED = {
    "writes": writes,
    "latency": latency,
    "reads": reads,
    "api": api,
    "secure": secure,
    "large-values": large_values,
    "lone": lone,
    "objects": objects,
    "lists": lists,
    "watches": watches,
    "distance": distance,
    "kubernetes": kubernetes,
    "redis": redis_mixes,
    "memory": memory,
    "failover": failover,
    "start": start,
}
MAINTENANCE = {
    "space": space,
    "rejoin": rejoin,
    "wear": wear,
    "renewals": renewals,
}
OVERHEAD = {
    "floors": floors,
    "peak-memory": peak_memory,
}
PUBLISHED = SPEED | OVERHEAD | MAINTENANCE | {"slow-faults": under_slow_faults, "catch-up": catch_up_after_outages}
# These only print their results.
ON_REQUEST = {
    "growth": growth,
    "light": light,
    "overload": overload,
    "peer-bytes": bytes_between_members,
    "saturation": under_saturation,
}
MEASUREMENTS = PUBLISHED | ON_REQUEST
