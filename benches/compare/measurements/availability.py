"""Measures how fast a cluster starts, fails over and replaces a lost disk, and whether it keeps its
leader under overload."""

import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from support.members import wait_for

from .. import pages
from ..bench import OBJECTS, VALUE_BYTES, collect
from ..servers import Etcd

# While a cluster starts or elects a leader, a write without a response is retried after this timeout.
RETRY_SECONDS = 0.05
# A cluster runs undisturbed for this long before its leader fails.
STEADY_SECONDS = 1.5
# A node that has lost its disk and exits is started this often, as a supervisor would do.
REJOIN_STARTS = 3
OVERLOAD_SECONDS = 600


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


def wait_for_write(cluster, node, key):
    wait_for("a write is acknowledged", lambda: cluster.write(node, key, RETRY_SECONDS), pause=0.005)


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
