"""The rows of `catch-up`. A follower is down while clients overwrite a share of the store, and then
returns under a light load."""

import contextlib
import itertools
import threading
import time
from pathlib import Path

from .. import pages
from ..bench import collect
from ..go import build_go, warm_up

STORE_MB = 300
VALUE_BYTES = 3000
MISSED_PERCENT = (1, 10, 100)
# The small writes per second during the catch-up.
RATE = 500
# A leader may keep more of its log for a follower that it has heard from recently.
NOTICE_SECONDS = 3
CATCH_UP_SECONDS_MAX = 600
POLL_SECONDS = 0.02
DISK_SAMPLE_SECONDS = 0.1

# Title, key and unit of each metric.
METRICS = [
    ("received by the follower", "received", "MB"),
    ("from its start until it has caught up", "time", "s"),
    ("p99 of writes meanwhile", "p99", "ms"),
    ("failed writes", "failed", ""),
    ("peak memory of the leader", "leader_memory", "MB"),
    ("peak memory of the follower", "follower_memory", "MB"),
    ("peak disk use of the leader", "leader_disk", "MB"),
    ("peak disk use of the follower", "follower_disk", "MB"),
]


def catch_up_after_outages(bench):
    """Bytes and time that a follower needs after an outage, and what that costs the cluster."""
    build_go("clients")
    keys = bench.store_mb * 1_000_000 // VALUE_BYTES
    results = {}
    for pair, system in itertools.product(range(bench.long_pairs), bench.grpc_systems):
        cluster = bench.start(system, 3)
        bench.generator.fill(cluster, keys, VALUE_BYTES)
        for percent in MISSED_PERCENT:
            print(f"pair {pair + 1}: {system.name}, a follower misses {percent} %", flush=True)
            collect(results, system.name, measure(bench.generator, cluster, keys * percent // 100), percent)
        bench.stop()
    text = f"\nThree members, {keys:,} keys with values of {VALUE_BYTES:,} bytes; "
    text += f"runs of each system: {bench.long_pairs}.\n"
    for percent in MISSED_PERCENT:
        text += f"\nThe follower misses {percent} % of the store, or {bench.store_mb * percent / 100:g} MB:\n\n"
        text += pages.compare(METRICS, results, percent)
    return text, results


def measure(generator, cluster, missed_keys):
    """Runs one outage on a cluster that is filled. Returns {metric: value}."""
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    wait_applied(cluster, follower, cluster.applied(leader))
    cluster.wait_idle()
    # This resets the peak of the resident memory to the current value.
    Path(f"/proc/{leader.process.pid}/clear_refs").write_text("5")

    with peak_disk_bytes([leader, follower]) as disk_bytes:
        follower.stop()
        time.sleep(NOTICE_SECONDS)
        generator.fill(cluster, missed_keys, VALUE_BYTES)
        cluster.wait_idle()
        with warm_up(cluster, f"-rate={RATE}", "write-until-eof") as load:
            last_missed = cluster.applied(leader)
            load.start()
            begin = time.monotonic()
            follower.start()
            wait_applied(cluster, follower, last_missed)
            # It also needs the writes that were made meanwhile.
            wait_applied(cluster, follower, cluster.applied(leader))
            seconds = time.monotonic() - begin
            values = load.results()
    return values | {
        "time": seconds,
        "received": cluster.received_bytes(follower) / 1e6,
        "leader_memory": leader.memory_bytes("VmHWM") / 1e6,
        "follower_memory": follower.memory_bytes("VmHWM") / 1e6,
        "leader_disk": disk_bytes[leader] / 1e6,
        "follower_disk": disk_bytes[follower] / 1e6,
    }


def wait_applied(cluster, node, index):
    what = f"{node.name} has applied entry {index}"
    node.wait_for(what, lambda: cluster.applied(node) >= index, seconds=CATCH_UP_SECONDS_MAX, pause=POLL_SECONDS)


@contextlib.contextmanager
def peak_disk_bytes(nodes):
    """Yields {node: bytes}, which has the largest sample of each data directory after the block."""
    peaks, is_over = dict.fromkeys(nodes, 0), threading.Event()

    def sample():
        while not is_over.wait(DISK_SAMPLE_SECONDS):
            for node in nodes:
                with contextlib.suppress(FileNotFoundError):  # The node has just removed a file.
                    peaks[node] = max(peaks[node], node.disk_bytes())

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield peaks
    finally:
        is_over.set()
        sampler.join()
