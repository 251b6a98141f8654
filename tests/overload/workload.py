"""Turns a seed into a workload: the steps of an application that is awkward, but not hostile.

A change to the choices gives each seed another workload. Select new `SHORT_SEEDS` afterwards.
"""

import random
from dataclasses import dataclass

from .mix import Protocol, Security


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
class LaggingFollower:
    """A follower with a full store is suspended until it needs a snapshot."""

    def __str__(self):
        return "a follower installs a snapshot, and the leader finishes a backup"


STEPS = (Drift, MassDeletion, FrozenWatchers, Pipelines, LaggingFollower)


@dataclass(frozen=True)
class Workload:
    seed: int
    security: Security
    members: int
    steps: tuple

    def __str__(self):
        members = "one member" if self.members == 1 else f"{self.members} members with backups"
        lines = [f"seed {self.seed}: {self.security.value}, ordinary clients, {members}"]
        lines += [f"  - {step}" for step in self.steps]
        return "\n".join(lines)


def generate(seed):
    rng = random.Random(seed)
    security = rng.choice(list(Security))
    members = rng.choice([1, 1, 3])
    protocol = rng.choice([Protocol.HTTP1, Protocol.HTTP2, Protocol.GRPC])
    # The replies of each pipeline take about 800 kB.
    reads, value_bytes = rng.choice([(430, 1800), (430, 1800), (40, 20_000), (4, 200_000)])
    choices = [
        generate_drift(rng),
        MassDeletion(rng.choice([8, 500, 5000, 100_000])),
        FrozenWatchers(protocol, rng.choice([100, 300]), rng.choice([5000, 50_000, 500_000])),
        Pipelines(rng.choice([100, 400, 400]), reads, value_bytes, uses_mget=rng.random() < 0.6),
    ]
    steps = rng.sample(choices, 2)
    if members > 1:
        steps[-1] = LaggingFollower()
    return Workload(seed, security, members, tuple(steps))


def generate_drift(rng):
    # Each size falls into another size class of the allocator.
    smallest, growth = rng.choice([(8, 2.5), (300, 1.6), (1000, 1.45), (4000, 1.35)])
    smallest *= rng.uniform(1, growth)
    sizes = [int(smallest * growth**number) for number in range(9)]
    sizes = rng.choice([sizes, sizes[::-1], rng.sample(sizes, len(sizes))])
    key_bytes = rng.choice([24, 24, 200, 900])
    return Drift(tuple(sizes), key_bytes, rng.choice([10, 30]), has_ttl=rng.random() < 0.3)
