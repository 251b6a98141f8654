"""The table rows that several measurements share."""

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
