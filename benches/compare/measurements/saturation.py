"""The rows of `saturation`. They run like those of `slow-faults`, but their writes fill the link or
the disk. clients/saturation.go has the loads."""

from .. import pages
from .slow_faults import ALL, LEADER, LONG_SECONDS, RATE, Row, under_faults

LINK_VALUE_BYTES = 2000
DISK_VALUE_BYTES = 100_000
# Half of the writes fit. The leader sends each value to two followers.
FULL_LINK = {"kilobits_per_second": RATE // 2 * 2 * LINK_VALUE_BYTES * 8 // 1000}
FULL_DISK = {"disk_bytes_per_second": RATE // 2 * DISK_VALUE_BYTES}

# Title, key and unit of each metric.
METRICS = {
    "excess-writes": [
        ("successful writes, of those that fit", "succeeded", "%"),
        ("unknown outcomes", "unknown", "%"),
        ("lost locks", "locks", ""),
        ("new terms", "terms", ""),
    ],
    "large-writes": [
        ("p99 of renewals", "p99-renewals", "ms"),
        ("p99 of reads at the leader", "p99-reads", "ms"),
        ("failed renewals", "failed-renewals", ""),
        ("failed reads", "failed-reads", ""),
        ("successful writes", "written", ""),
        ("new terms", "terms", ""),
    ],
}


def under_saturation(bench):
    """What still succeeds, and how fast, while writes fill a link or a disk."""
    return under_faults(bench, ROWS, describe, bench.pairs)


def row(title, fault, positions, load, value_bytes):
    return Row(title, fault, positions, seconds=LONG_SECONDS, recovery_seconds=0, load=load, value_bytes=value_bytes)


ROWS = {
    "twice-the-link": row("Twice the capacity of the leader's link", FULL_LINK, LEADER, "excess-writes", LINK_VALUE_BYTES),
    "twice-the-disk": row("Twice the capacity of all disks", FULL_DISK, ALL, "excess-writes", DISK_VALUE_BYTES),
    "large-writes": row("Writes of 1 MiB while the leader's link has 20 Mbit/s", {"kilobits_per_second": 20_000}, LEADER,
                        "large-writes", 1 << 20),
}


def describe(names, results):
    """Returns a table for each of these rows."""
    text = f"A run lasts {LONG_SECONDS} s.\n"
    for name in names:
        text += f"\n{ROWS[name].title}:\n\n" + pages.compare(METRICS[ROWS[name].load], results, name)
    return text
