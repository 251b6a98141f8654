"""Lists the measurements of `scripts/bench`.

A measurement is a function that takes a `Bench`, and alternates between the systems (A B A B …). It
returns its markdown, and its numbers as {system: {key: [value]}}. The caller stops the remaining
clusters."""

from . import (
    availability,
    catch_up,
    disk,
    kubernetes,
    large_store,
    operations,
    overhead,
    peer_bytes,
    reads_and_writes,
    redis,
    saturation,
    slow_faults,
    stalls,
    steady,
)

# The numbers of these are stored in docs/performance/, and `summary.TABLES` selects rows from them.
PUBLISHED = {
    "steady": steady.steady,
    "api": reads_and_writes.api,
    "lone": reads_and_writes.lone,
    "objects": kubernetes.objects,
    "redis": redis.redis_mixes,
    "operations": operations.operations,
    "memory": large_store.memory,
    "failover": availability.failover,
    "stalls": stalls.stalls,
    "peak-memory": large_store.peak_memory,
    "renewals": disk.renewals,
    "slow-faults": slow_faults.under_slow_faults,
}
# These only print their results.
ON_REQUEST = {
    "writes": reads_and_writes.writes,
    "latency": reads_and_writes.latency,
    "reads": reads_and_writes.reads,
    "secure": reads_and_writes.secure,
    "large-values": reads_and_writes.large_values,
    "lists": kubernetes.lists,
    "watches": kubernetes.watches,
    "distance": kubernetes.distance,
    "kubernetes": kubernetes.kubernetes,
    "start": availability.start,
    "space": disk.space,
    "rejoin": availability.rejoin,
    "wear": disk.wear,
    "floors": overhead.floors,
    "catch-up": catch_up.catch_up_after_outages,
    "growth": large_store.growth,
    "light": overhead.light,
    "overload": availability.overload,
    "peer-bytes": peer_bytes.bytes_between_members,
    "saturation": saturation.under_saturation,
}
MEASUREMENTS = PUBLISHED | ON_REQUEST
