"""The rows of `peer-bytes`: the IP bytes that members exchange, when idle and per request. A packet
socket counts the traffic of the peer ports, including TCP/IP headers and acknowledgements."""

import base64
import contextlib
import itertools
import json
import os
import socket
import statistics
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPSConnection

from support.members import HOST, Failed

from .. import pages
from ..bench import collect
from ..secure import PREFIX, SecureEtcd, SecureRaftkv
from ..servers import PEER_PORT_OFFSET, Etcd

VALUE_BYTES = 100
# Requests per second. At the light rate, each request has its own messages.
LIGHT_RATE = 20
HEAVY_RATE = 500
HEAVY_CLIENTS = 10
# Both systems send one round of heartbeats in this time.
HEARTBEAT_SECONDS = 0.1
# The time for the handshakes and the first polls of a new cluster.
SETTLE_SECONDS = 3

# From linux/if_ether.h, linux/socket.h and linux/if_packet.h.
ETH_P_IP, SOL_PACKET, PACKET_STATISTICS = 0x0800, 263, 6

PLACES = ("leader", "follower")
LOADS = {
    "write": f"write of {VALUE_BYTES} bytes, {LIGHT_RATE} per second",
    "heavy": f"write of {VALUE_BYTES} bytes, {HEAVY_RATE} per second",
    "read": "linearizable read",
    "renewal": "lease renewal",
}
# Title, key and unit of each metric.
METRICS = [("idle", "idle", "bytes/s")]
METRICS += [(f"{title}, {place}", f"{load}-{place}", "bytes") for load, title in LOADS.items() for place in PLACES]
METRICS += [(f"actual rate of the {HEAVY_RATE} writes, {place}", f"rate-{place}", "1/s") for place in PLACES]


class Capture:
    """Counts the IP bytes to and from some TCP ports on loopback, during a `with` block."""

    def __init__(self, ports):
        self.ports, self.bytes, self.is_open = ports, 0, True
        try:
            self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        except PermissionError:
            raise Failed("counting packets needs CAP_NET_RAW: see docs/performance/method.md#peer-bytes") from None
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 20)
        self.socket.settimeout(HEARTBEAT_SECONDS)
        self.thread = threading.Thread(target=self.count)

    def __enter__(self):
        self.socket.bind(("lo", ETH_P_IP))
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_open = False
        self.thread.join()
        self.socket.close()

    def count(self):
        while self.is_open:
            with contextlib.suppress(TimeoutError):
                packet = self.socket.recv(64)
                header_bytes, protocol = 4 * (packet[0] & 0xF), packet[9]
                if protocol == socket.IPPROTO_TCP and self.ports & set(struct.unpack_from("!HH", packet, header_bytes)):
                    self.bytes += int.from_bytes(packet[2:4], "big")

    def check_complete(self):
        _, dropped = struct.unpack("II", self.socket.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        if dropped:
            raise Failed(f"the capture has missed {dropped} packets: use a quieter machine, or raise net.core.rmem_max")


class Client:
    """One connection to the JSON gateway of a node."""

    def __init__(self, node):
        self.node = node
        if node.tls:
            self.connection = HTTPSConnection(HOST, node.port, context=node.tls)
        else:
            self.connection = HTTPConnection(HOST, node.port)

    def call(self, path, fields):
        headers = {"Authorization": self.node.token} if self.node.token else {}
        self.connection.request("POST", f"/v3/{path}", json.dumps(fields), headers)
        response = self.connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise Failed(f"{self.node.name}: {path}: {body.decode().strip()}")
        return json.loads(body)


def bytes_between_members(bench):
    """The IP bytes that three members exchange, when idle and per request, without and with TLS."""
    secure_systems = [SecureRaftkv, *([SecureEtcd] if Etcd in bench.systems else [])]
    setups = {"without TLS": bench.systems, "with TLS and authentication": secure_systems}
    results = {setup: {} for setup in setups}
    for pair, (setup, systems) in itertools.product(range(bench.long_pairs), setups.items()):
        for system in systems:
            print(f"pair {pair + 1}: {system.name}, {setup}", flush=True)
            collect(results[setup], system.name, measure(bench.start(system, 3), bench.seconds))
            bench.stop()
    text = f"\nThree members; runs of each system: {bench.long_pairs}. A request excludes the idle traffic.\n"
    for setup in setups:
        text += f"\nIP bytes on all links, {setup}:\n\n" + pages.compare(METRICS, results[setup])
    return text, results


def measure(cluster, seconds):
    """Returns {metric: value}. The bytes of a request exclude the idle traffic."""
    time.sleep(SETTLE_SECONDS)
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    term = cluster.term(leader)
    key = {"key": base64.b64encode(f"{PREFIX}k".encode()).decode()}
    put = ("kv/put", key | {"value": base64.b64encode(os.urandom(VALUE_BYTES)).decode()})

    with Capture({node.port + PEER_PORT_OFFSET for node in cluster.nodes}) as capture:
        idle = sample(capture, 2 * seconds)
        values = {"idle": sum(idle) / (2 * seconds)}
        renewal = ("lease/keepalive", {"ID": Client(leader).call("lease/grant", {"TTL": 3600})["ID"]})
        # raftkv logs the first renewal of a lease.
        Client(leader).call(*renewal)
        for place, node in zip(PLACES, (leader, follower)):
            for load, request in {"write": put, "read": ("kv/range", key), "renewal": renewal}.items():
                # The medians leave out the polls, which come every few seconds.
                busy = statistics.median(sample(capture, seconds, Client(node), request))
                values[f"{load}-{place}"] = (busy - statistics.median(idle)) / (LIGHT_RATE * HEARTBEAT_SECONDS)

            before = capture.bytes
            elapsed = send_heavy_load(node, put, seconds)
            values[f"heavy-{place}"] = (capture.bytes - before - values["idle"] * elapsed) / (HEAVY_RATE * seconds)
            values[f"rate-{place}"] = HEAVY_RATE * seconds / elapsed
        capture.check_complete()
    if cluster.term(leader) != term:
        raise Failed(f"{cluster.name} has elected another leader")
    return values


def sample(capture, seconds, client=None, request=None):
    """Sends LIGHT_RATE requests per second, if there is a client. Returns the bytes of each
    heartbeat interval."""
    start, counts = time.monotonic(), []
    for step in range(LIGHT_RATE * seconds + 1):
        sleep_until(start + step / LIGHT_RATE)
        if step % round(LIGHT_RATE * HEARTBEAT_SECONDS) == 0:
            counts.append(capture.bytes)
        if client:
            client.call(*request)
    return [after - before for before, after in zip(counts, counts[1:])]


def send_heavy_load(node, request, seconds):
    """Sends HEAVY_RATE requests for each of `seconds`. Returns the time that they have taken."""

    def send(first_step):
        client = Client(node)
        for step in range(first_step, HEAVY_RATE * seconds, HEAVY_CLIENTS):
            sleep_until(start + step / HEAVY_RATE)
            client.call(*request)

    start = time.monotonic()
    with ThreadPoolExecutor(HEAVY_CLIENTS) as pool:
        list(pool.map(send, range(HEAVY_CLIENTS)))
    return time.monotonic() - start


def sleep_until(moment):
    time.sleep(max(0, moment - time.monotonic()))
