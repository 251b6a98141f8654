"""Turns a seed into a workload: the steps of an application that is awkward, but not hostile.

A change to the choices gives each seed another workload. Select new `SHORT_SEEDS` afterwards.
"""

import random
import signal
from dataclasses import dataclass, replace
from enum import Enum

from .mix import Protocol, Security

VALUE_SIZES = (8, 500, 4096, 4096, 100_000, 1 << 20)

# The smallest value size of a drift, and the factor between its sizes. Each size falls into another
# size class of the allocator.
DRIFTS = ((8, 2.5), (300, 1.6), (1000, 1.45), (4000, 1.35), (27_000, 1.5))


class Target(Enum):
    NONE = "no scheduled backups"
    HEALTHY = "scheduled backups"
    UNREACHABLE = "unreachable backup target"


class Outage(Enum):
    SHUTDOWN = signal.SIGTERM
    CRASH = signal.SIGKILL
    SUSPENSION = signal.SIGSTOP


class Download(Enum):
    FAST = "fast"
    SLOW = "slow"
    STALLED = "stalled"


@dataclass(frozen=True)
class Drift:
    """Fills the store with each value size in turn, and removes all but scattered survivors."""

    value_sizes: tuple
    key_bytes: int
    keep_every: int
    has_ttl: bool

    def __str__(self):
        sizes = ", ".join(map(str, self.value_sizes))
        return (
            f"drift: keys of {self.key_bytes} bytes, values of {sizes}; "
            f"all but 1 in {self.keep_every} {'expire' if self.has_ttl else 'are deleted'}"
        )


@dataclass(frozen=True)
class Lists:
    """Readers list the keys in every way during a drift."""

    drift: Drift

    def __str__(self):
        return f"lists beside {self.drift}"


@dataclass(frozen=True)
class MassDeletion:
    """Fills the store, deletes everything with one request, and fills it again at once."""

    value_bytes: int

    def __str__(self):
        return f"mass deletion: values of {self.value_bytes} bytes"


@dataclass(frozen=True)
class FrozenWatchers:
    """Watchers stop reading, like suspended processes. A healthy one must get every event."""

    protocol: Protocol
    connections: int
    value_bytes: int

    def __str__(self):
        return (
            f"frozen watchers: {self.connections} over {self.protocol.value}, "
            f"values of {self.value_bytes} bytes"
        )


@dataclass(frozen=True)
class Pipelines:
    """Redis connections send reads and a write at the same moment, and read all replies."""

    connections: int
    reads: int
    value_bytes: int
    uses_mget: bool

    def __str__(self):
        reads = f"an MGET of {self.reads} keys" if self.uses_mget else f"{self.reads} GETs"
        return (
            f"pipelines: {self.connections} connections x {reads} and a SET, "
            f"values of {self.value_bytes} bytes"
        )


@dataclass(frozen=True)
class Restart:
    """The leader restarts with a full store."""

    value_bytes: int
    outage: Outage

    def __str__(self):
        return f"restart after {self.outage.value.name}: values of {self.value_bytes} bytes"


@dataclass(frozen=True)
class CatchUp:
    """A follower with a full store is away until it needs a snapshot, while overwrites continue."""

    value_bytes: int
    outage: Outage

    def __str__(self):
        return f"catch-up after {self.outage.value.name}: values of {self.value_bytes} bytes"


@dataclass(frozen=True)
class Snapshot:
    """The leader takes a snapshot during overwrites."""

    value_bytes: int

    def __str__(self):
        return f"snapshot: values of {self.value_bytes} bytes"


@dataclass(frozen=True)
class Backup:
    """During overwrites, a healthy target gets a scheduled backup, and a client downloads one."""

    value_bytes: int
    download: Download

    def __str__(self):
        return f"backup with a {self.download.value} download: values of {self.value_bytes} bytes"


STEPS = (Drift, Lists, MassDeletion, FrozenWatchers, Pipelines, Restart, CatchUp, Snapshot, Backup)


@dataclass(frozen=True)
class Workload:
    seed: int
    security: Security
    members: int
    target: Target
    has_cpu_hog: bool
    steps: tuple

    def __str__(self):
        members = "one member" if self.members == 1 else f"{self.members} members"
        traits = [self.security.value, "ordinary clients", members, self.target.value]
        if self.has_cpu_hog:
            traits.append("CPU hog")
        lines = [f"seed {self.seed}: {', '.join(traits)}"]
        lines += [f"  - {step}" for step in self.steps]
        return "\n".join(lines)


def generate(seed):
    rng = random.Random(seed)
    security = rng.choice(list(Security))
    members = rng.choice([1, 1, 3])
    target = rng.choice([Target.NONE, *[Target.HEALTHY, Target.UNREACHABLE] * 2])
    has_cpu_hog = rng.random() < 0.3
    client_steps = generate_client_steps(rng)
    member_steps = [
        Restart(rng.choice(VALUE_SIZES), rng.choice([Outage.SHUTDOWN, Outage.CRASH])),
        Snapshot(rng.choice(VALUE_SIZES)),
        Backup(rng.choice(VALUE_SIZES), rng.choice(list(Download))),
    ]
    if members == 1:
        count = rng.choice([1, 1, 1, 2])
        steps = rng.sample(client_steps, count) + rng.sample(member_steps, 3 - count)
    else:
        # Each step takes longer in a cluster.
        catch_up = CatchUp(rng.choice(VALUE_SIZES), rng.choice(list(Outage)))
        steps = [rng.choice(client_steps + member_steps), catch_up]
    rng.shuffle(steps)
    return Workload(seed, security, members, target, has_cpu_hog, tuple(steps))


def generate_client_steps(rng):
    protocol = rng.choice([Protocol.HTTP1, Protocol.HTTP2, Protocol.GRPC])
    # The replies of each pipeline take about 800 kB.
    reads, value_bytes = rng.choice([(430, 1800), (430, 1800), (40, 20_000), (4, 200_000)])
    # A list pays for its unread keys once they leave the history. With tiny values or long keys,
    # that could exceed the client budget. With TTLs, the step would take minutes.
    lists = Lists(replace(generate_drift(rng, DRIFTS[1:], key_bytes=24), has_ttl=False))
    return [
        lists,
        lists,
        generate_drift(rng, DRIFTS, key_bytes=rng.choice([24, 24, 200, 900])),
        MassDeletion(rng.choice([8, *VALUE_SIZES])),
        FrozenWatchers(protocol, rng.choice([100, 300]), rng.choice([5000, 50_000, 500_000])),
        Pipelines(rng.choice([100, 400, 400]), reads, value_bytes, uses_mget=rng.random() < 0.6),
    ]


def generate_drift(rng, drifts, key_bytes):
    smallest, growth = rng.choice(drifts)
    smallest *= rng.uniform(1, growth)
    sizes = [int(smallest * growth**number) for number in range(9)]
    sizes = rng.choice([sizes, sizes[::-1], rng.sample(sizes, len(sizes))])
    return Drift(tuple(sizes), key_bytes, rng.choice([10, 30]), has_ttl=rng.random() < 0.3)
