"""Turns a seed into a mix of clients, by choosing one value of each dimension.

A change to the choices gives each seed another mix. Select new `SHORT_SEEDS` afterwards.
"""

import random
from dataclasses import dataclass
from enum import Enum


class Security(Enum):
    TLS = "TLS and authentication"
    PLAIN = "authentication without TLS"
    OFF = "no authentication"


class Protocol(Enum):
    HTTP1 = "HTTP/1.1"
    HTTP2 = "HTTP/2"
    GRPC = "gRPC"
    REDIS = "Redis"
    HANDSHAKE = "TLS handshake"
    PLAINTEXT = "plaintext HTTP/2 to the TLS port"

    @property
    def has_streams(self):
        return self in (Protocol.HTTP2, Protocol.GRPC, Protocol.PLAINTEXT)


class Request(Enum):
    PROBE = "probe"
    METRICS = "metrics"
    LOGIN = "wrong login"
    SMALL_GET = "small get"
    LARGE_GET = "large get"
    LIST = "list"
    UPLOAD = "upload of 1 MB"
    TRANSACTION = "upload of a large transaction"
    WATCH = "watch"
    HELLO = "ClientHello"
    LARGE_HELLO = "unfinished ClientHello of 30 kB"


class Quirk(Enum):
    HEADERS = "repeated headers"
    TRAILERS = "repeated trailers"
    RESETS = "resets"
    TINY = "tiny pieces"
    ZERO_WINDOW = "zero window"
    BURST = "idle after one burst"
    RECONNECTS = "reconnects"


class Pace(Enum):
    FAST = "fast"
    SLOW = "100 kB/s"
    TOO_SLOW = "20 kB/s"
    STALLED = "stalls within a request"
    NEVER_READS = "never reads"


@dataclass(frozen=True)
class Group:
    """Connections that behave alike. Each sends batches of `depth` concurrent requests."""

    protocol: Protocol
    connections: int
    depth: int
    request: Request
    quirks: tuple
    pace: Pace
    has_account: bool
    # The copies of a repeated header or trailer.
    repeats: int

    def __str__(self):
        traits = [f"{self.connections} connections x {self.depth} x {self.request.value}"]
        traits.append("account" if self.has_account else "no account")
        traits.append(self.pace.value)
        for quirk in self.quirks:
            count = f"{self.repeats} " if quirk in (Quirk.HEADERS, Quirk.TRAILERS) else ""
            traits.append(count + quirk.value)
        return f"{self.protocol.value}: {', '.join(traits)}"


@dataclass(frozen=True)
class Mix:
    seed: int
    security: Security
    is_store_full: bool
    groups: tuple

    def __str__(self):
        store = "nearly full" if self.is_store_full else "small"
        lines = [f"seed {self.seed}: {self.security.value}, {store} store"]
        lines += [f"  - {group}" for group in self.groups]
        return "\n".join(lines)


def generate(seed):
    rng = random.Random(seed)
    security = rng.choices(list(Security), weights=(2, 1, 1))[0]
    is_store_full = rng.random() < 0.3
    # The first group keeps the load on, even if the member closes all its connections.
    groups = [generate_group(rng, security, must_reconnect=True)]
    for _ in range(rng.randint(1, 3)):
        groups.append(generate_group(rng, security, must_reconnect=False))
    return Mix(seed, security, is_store_full, tuple(groups))


def generate_group(rng, security, must_reconnect):
    protocols = [Protocol.HTTP1, Protocol.REDIS] + 2 * [Protocol.HTTP2, Protocol.GRPC]
    can_log_in = set(protocols) if security != Security.OFF else set()
    if security == Security.TLS:
        protocols += [Protocol.HANDSHAKE, Protocol.PLAINTEXT]
    protocol = rng.choice(protocols)
    has_account = protocol in can_log_in and rng.random() < 0.5

    connections, depth = rng.choice([(3000, 1), (1000, 8), (200, 200), (40, 9500), (4, 1000)])
    hellos = [Request.HELLO, Request.LARGE_HELLO]
    requests = [request for request in Request if request not in hellos]
    if protocol == Protocol.HANDSHAKE:
        connections, depth = max(connections, 1000), 1
        requests = hellos
    elif security != Security.OFF and not has_account:
        # The member rejects all other requests in the same way.
        requests += 2 * [Request.PROBE, Request.METRICS, Request.LOGIN]
    request = rng.choice(requests)

    quirks = [quirk for quirk in optional_quirks(protocol) if rng.random() < 0.25]
    if must_reconnect or rng.random() < 0.6:
        quirks.append(Quirk.RECONNECTS)
    pace = rng.choices(list(Pace), weights=(3, 1, 1, 1, 2))[0]
    # The member accepts 90 headers. It must decode 950 before it can reject them.
    repeats = rng.choice([90, 950])
    return Group(protocol, connections, depth, request, tuple(quirks), pace, has_account, repeats)


def optional_quirks(protocol):
    quirks = [Quirk.RESETS, Quirk.TINY]
    if protocol != Protocol.HANDSHAKE:
        quirks.append(Quirk.BURST)
    if protocol == Protocol.HTTP1 or protocol.has_streams:
        quirks.append(Quirk.HEADERS)
    if protocol.has_streams:
        quirks += [Quirk.TRAILERS, Quirk.ZERO_WINDOW]
    return quirks
