"""Runs `raftkv bench` against a cluster, and reads the costs of the load from /proc and the
servers' metrics."""

import itertools
import json
import subprocess

from support.members import Failed

TIMEOUT_SECONDS = 3600
# The most requests in flight in an open loop. Further requests wait, which counts as latency.
OPEN_LOOP_CLIENTS = 1000


class Generator:
    """The load generator, with the flags that all loads share."""

    def __init__(self, binary):
        self.binary = binary
        # Each load has its own seed. Otherwise it would reuse the previous load's keys, which
        # are in the CPU caches.
        self.seeds = itertools.count(1)

    def run(self, cluster, *flags, clients=64, leader=None):
        """Runs a load against the leader. Returns the report of `raftkv bench`."""
        seed = ["--seed", str(next(self.seeds))]
        command = [self.binary, "bench", "--keep-keys", "--output", "json", *seed, *cluster.load_flags(clients), *flags]
        command.append(f"{cluster.scheme}://127.0.0.1:{(leader or cluster.leader()).port}")
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        if done.returncode != 0:
            raise Failed(f"{' '.join(command)}: {done.stderr.strip()}")
        return json.loads(done.stdout)

    def measure(self, cluster, seconds, *flags, clients=64):
        """Runs a load after a separate warm-up, so that the costs cover only its own operations.
        Returns {metric: value}."""
        self.run(cluster, "--warm-up", "0s", "--duration", "500ms", *flags, clients=clients)
        before = cluster.cost()
        report = self.run(cluster, "--warm-up", "0s", "--duration", f"{seconds}s", *flags, clients=clients)
        after = cluster.cost()
        kind = report["writes"] or report["reads"]
        operations = report["operations"]
        if report["failed"]:
            print(f"{cluster.name}: {report['failures']}", flush=True)
        cost = {key: after[key] - before[key] for key in before if before[key] is not None}
        values = {
            "rate": report["operations_per_second"],
            "p50": kind["latency"]["p50_us"] / 1000,
            "p99": kind["latency"]["p99_us"] / 1000,
            "corrected_p99": kind["corrected"]["p99_us"] / 1000,
            "failed": report["failed"],
            "cpu": 1e5 * cost["cpu"] / operations,
            "generator": 1e5 * report["generator"]["cpu_seconds"] / operations,
            "syncs": cost["syncs"] / operations,
            "switches": cost["switches"] / operations,
            "memory": cluster.peak_bytes() / 1e6,
        }
        if "written" in cost:
            values["written"] = cost["written"] / operations
        return values

    def offer(self, cluster, seconds, rate, *flags):
        """Sends writes at a rate, however slow the responses are. Returns {metric: value}."""
        timing = ["--warm-up", "200ms", "--duration", f"{seconds}s", "--rate", str(rate)]
        report = self.run(cluster, *timing, *flags, clients=OPEN_LOOP_CLIENTS)
        latency = report["writes"]["latency"]
        return {
            "rate": report["operations_per_second"],
            "p50": latency["p50_us"] / 1000,
            "p99": latency["p99_us"] / 1000,
            "failed": report["failed"],
        }

    def fill(self, cluster, keys, value_bytes):
        """Writes each key once."""
        self.visit(cluster, keys, "--value-bytes", str(value_bytes))

    def visit(self, cluster, keys, *flags):
        """Sends one request for each key."""
        order = ["--keys", str(keys), "--distribution", "sequential", "--stop-after", str(keys), "--warm-up", "0s"]
        report = self.run(cluster, *order, *flags, "--timeout", "60s", clients=256)
        if report["failed"]:
            raise Failed(f"{cluster.name}: the requests for some keys have failed: {report['failures']}")
