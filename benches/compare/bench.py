"""What all measurements share: the settings, the running clusters, and the collection of results."""

import json

from .go import build_go, run_go
from .load import Generator
from .servers import HOME, Etcd, Previous, PreviousGrpc, Raftkv, RaftkvGrpc, run

KEYS = 100_000
VALUE_BYTES = 128
# The number of Kubernetes objects in a small store.
OBJECTS = 10_000
# A system is saturated when it completes less than this share of the offered requests.
SUSTAINED_SHARE = 0.9
# A single client's median settles quickly, so these loads run for half the time.
LONE_LOADS = {"get", "count", "page", "old-page", "update"}
# The repetitions of a measurement whose runs take much longer than `--seconds`.
LONG_PAIRS_MAX = 3


class Bench:
    """The programs and settings that all measurements share, and the running clusters."""

    def __init__(self, programs, pairs, seconds, trials, many_keys, faults, jobs, store_mb, rows, loads, steady_seconds):
        self.programs, self.pairs, self.seconds = programs, pairs, seconds
        self.trials, self.many_keys = trials, many_keys
        self.faults, self.jobs, self.store_mb, self.rows = faults, jobs, store_mb, rows
        self.loads, self.steady_seconds = loads, steady_seconds
        self.long_pairs = min(pairs, LONG_PAIRS_MAX)
        self.generator = Generator(programs["raftkv"])
        self.systems = [system for system in (Raftkv, Previous, Etcd) if programs.get(system.program)]
        self.grpc_systems = [system for system in (RaftkvGrpc, PreviousGrpc, Etcd) if programs.get(system.program)]
        self.running = []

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
