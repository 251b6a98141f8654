"""Runs a group of hostile clients in its own process, where it cannot block the honest user."""

import contextlib
import ctypes
import multiprocessing
import select
import socket
import ssl
import struct
import time

from support.members import HOST, Failed

from . import sessions
from .mix import Pace, Protocol, Quirk

# Each connection takes one turn per tick, unless the process is too busy.
TICK_SECONDS = 0.05
TURN_BYTES_MAX = 1 << 20
TURN_WRITES_MAX = 32
WRITE_BYTES_MAX = 256 << 10

# With more handshakes at once, the member would evict them before any could finish.
CONNECTING_MAX = 128

# One rate is above the member's minimum of 64 KiB/s, and one is below it.
BYTES_PER_SECOND = {Pace.SLOW: 100_000, Pace.TOO_SLOW: 20_000}

# A group's connections divide this. With the default buffers, they could use up the kernel's memory
# for TCP, which would also slow the honest user.
SOCKET_BUFFERS_BYTES = 32 << 20

WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Counters(ctypes.Structure):
    """What a group has done, in shared memory. `sent_bytes` counts only requests."""

    _fields_ = [(name, ctypes.c_uint64) for name in ("connections", "sent_bytes", "read_bytes")]


class Load:
    """The process of one group."""

    def __init__(self, number, group, endpoint, token):
        self.number = number
        context = multiprocessing.get_context("spawn")
        self.counters = context.RawValue(Counters)
        # Wrong passwords delay other logins from the same address, so each group has its own.
        source = f"127.0.1.{number}"
        arguments = (group, source, endpoint, token, self.counters)
        self.process = context.Process(target=run_group, args=arguments, daemon=True)
        self.process.start()

    def has_sent(self):
        self.check()
        return self.counters.sent_bytes > 0

    def check(self):
        if not self.process.is_alive():
            raise Failed(f"group {self.number} exited with status {self.process.exitcode}")

    def stop(self):
        self.process.kill()
        self.process.join()

    def __str__(self):
        counters = self.counters
        return (
            f"group {self.number}: opened {counters.connections:,} connections, "
            f"sent {counters.sent_bytes:,} bytes, read {counters.read_bytes:,}"
        )


def run_group(group, source, endpoint, token, counters):
    new_session = sessions.prepare(group, token)
    port = endpoint.redis_port if group.protocol == Protocol.REDIS else endpoint.http_port
    is_raw = group.protocol in (Protocol.HANDSHAKE, Protocol.PLAINTEXT)
    tls = None if is_raw else endpoint.tls_context()
    if tls:
        # This saves a round trip for each connection.
        tls.set_ecdh_curve("prime256v1")
        if group.protocol.has_streams:
            tls.set_alpn_protocols(["h2"])

    connections = []
    missing = group.connections
    while multiprocessing.parent_process().is_alive():
        next_tick = time.monotonic() + TICK_SECONDS
        connecting = sum(not connection.is_established for connection in connections)
        for _ in range(min(missing, CONNECTING_MAX - connecting)):
            plain = start_connecting(source, port, SOCKET_BUFFERS_BYTES // group.connections)
            connections.append(Connection(group, plain, tls, new_session(), counters))
            missing -= 1
        for connection in list(connections):
            try:
                connection.take_turn()
            except OSError:
                connection.socket.close()
                connections.remove(connection)
                if Quirk.RECONNECTS in group.quirks or not connection.has_sent:
                    missing += 1
        time.sleep(max(0, next_tick - time.monotonic()))


def start_connecting(source, port, buffer_bytes):
    plain = socket.socket()
    plain.setblocking(False)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer_bytes)
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, min(buffer_bytes, 128 << 10))
    # Closing sends a reset, which leaves no port in TIME_WAIT.
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    plain.bind((source, 0))
    with contextlib.suppress(BlockingIOError):
        plain.connect((HOST, port))
    return plain


class Connection:
    """Moves a session's bytes through a nonblocking socket, at the group's pace.

    The methods that must wait are generators. Each `yield` ends the connection's turn.
    """

    def __init__(self, group, plain, tls, session, counters):
        self.group = group
        self.socket = plain
        self.session = session
        self.counters = counters
        self.poll = select.poll()
        self.poll.register(plain, select.POLLIN | select.POLLOUT | select.POLLRDHUP)
        self.is_established = False
        self.has_sent = False
        self.last_turn = time.monotonic()
        self.bytes_left = 0
        self.writes_left = 0
        self.steps = self.run(tls)

    def take_turn(self):
        """Reads and writes what the pace allows. Raises `OSError` when the connection has ended."""
        now = time.monotonic()
        self.writes_left = TURN_WRITES_MAX
        self.bytes_left = TURN_BYTES_MAX
        if rate := BYTES_PER_SECOND.get(self.group.pace):
            self.bytes_left = int(rate * (now - self.last_turn))
        self.last_turn = now

        events = sum(events for _, events in self.poll.poll(0))
        if events & select.POLLIN and self.is_established and self.group.pace != Pace.NEVER_READS:
            self.read(self.bytes_left)
        if events & (select.POLLRDHUP | select.POLLHUP | select.POLLERR):
            raise ConnectionResetError("the member closed the connection")
        if events & select.POLLOUT:
            next(self.steps)

    def read(self, allowed_bytes):
        with contextlib.suppress(*WOULD_BLOCK):
            while allowed_bytes and (received := self.socket.recv(min(allowed_bytes, 64 << 10))):
                allowed_bytes -= len(received)
                self.counters.read_bytes += len(received)
                self.session.receive(received)

    def run(self, tls):
        group = self.group
        if tls:
            self.socket = tls.wrap_socket(
                self.socket, server_hostname=HOST, do_handshake_on_connect=False
            )
            yield from when_ready(self.socket.do_handshake)
        self.is_established = True
        self.counters.connections += 1
        yield from self.write(self.session.greeting)

        is_handshake = group.protocol == Protocol.HANDSHAKE
        sends_once = is_handshake or Quirk.BURST in group.quirks or group.pace == Pace.STALLED
        yield from self.write_batch()
        while True:
            yield
            if Quirk.RESETS in group.quirks and not group.protocol.has_streams:
                raise ConnectionAbortedError("the client resets the connection")
            yield from self.write(self.session.take_replies())
            if not sends_once:
                yield from self.write_batch()

    def write_batch(self):
        for chunk in self.session.batch():
            if not chunk:
                yield
            yield from self.write(chunk, is_request=True)
            yield from self.write(self.session.take_replies())

    def write(self, chunk, is_request=False):
        # HTTP/2 has tiny frames instead of tiny writes.
        is_tiny = Quirk.TINY in self.group.quirks and not self.group.protocol.has_streams
        write_bytes = 1 if is_tiny and is_request else WRITE_BYTES_MAX
        rest = memoryview(chunk)
        while rest:
            while self.bytes_left <= 0 or self.writes_left <= 0:
                yield
            # TLS reports no partial writes, so a large first write could go uncounted forever.
            size = min(write_bytes, self.bytes_left, len(rest) if self.has_sent else 4096)
            sent_bytes = yield from when_ready(self.socket.send, rest[:size])
            rest = rest[sent_bytes:]
            self.bytes_left -= sent_bytes
            self.writes_left -= 1
            if is_request:
                self.has_sent = True
                self.counters.sent_bytes += sent_bytes


def when_ready(operation, *arguments):
    """Tries a socket operation once per turn, and returns its result."""
    while True:
        with contextlib.suppress(*WOULD_BLOCK):
            return operation(*arguments)
        yield
