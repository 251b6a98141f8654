"""Measures disk space under a quota, and the disk writes of updates and lease renewals."""

import itertools
import time

from support.members import Failed

from .. import pages
from ..bench import OBJECTS, collect
from ..go import run_go, warm_up
from ..servers import HOME, CompactingEtcd, Etcd, run, written_bytes

# `space` overwrites 10 MB of data until it has sent about twice the quota.
QUOTA_MIB = 128
OVERWRITES = 25_000
OVERWRITTEN_KEYS = 1000
OVERWRITE_BYTES = 10_000
# The gRPC status with which both systems reject a write above the quota.
NO_SPACE = "grpc-status 8"
# The loads of `wear` ignore `--seconds`, because a short run would have too few requests.
WEAR_SECONDS = 10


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


def url_of(cluster):
    return f"http://127.0.0.1:{cluster.leader().port}"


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
