"""Measures the requests that Kubernetes sends: from a real API server, and from etcd's Go client."""

import itertools
import json
import os
import re
import shutil
import subprocess

from .. import pages
from ..bench import OBJECTS, collect
from ..go import build_go, run_go
from ..servers import HOME, ApiServer, run
from .metrics import LATENCIES

SLOW_SYNC_MILLIS = 4
# Title, key and unit of each metric.
READS_OF_OBJECTS = [
    ("read of one object", "get-p50", "ms"),
    ("count of all objects", "count-p50", "ms"),
    ("page of 500, with the count", "page-p50", "ms"),
]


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
