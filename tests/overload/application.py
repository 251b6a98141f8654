"""Performs the steps of a workload as the honest user."""

import contextlib
import re
import selectors
import threading
import time

from support.members import Failed

from . import sessions, workload
from .background import wait_for
from .dataset import OVERWRITE_ROOM_BYTES, Dataset
from .honest import Redis, Watch, redis_error
from .lifecycle import Lifecycle
from .limit import MIB
from .lists import listing
from .member import DEADLINE_SECONDS, connect
from .mix import Group, Pace, Request
from .requests import redis_command

FULL_SHARE = 0.97
FILLER_BYTES = 50_000

# More than the 4 MiB to which Linux grows a send buffer.
EVENTS_BYTES = 6_000_000
PIPELINE_ROUNDS = 2
READ_BYTES = 256 << 10


class Application(threading.Thread):
    def __init__(self, run, token):
        super().__init__(daemon=True)
        self.steps = run.plan.steps
        self.members = run.members
        self.counts = run.counts
        leader = run.members[0]
        self.endpoint = leader.endpoint
        self.token = token
        quota_bytes = leader.metric("raftkv_store_quota_bytes")
        full_bytes = int(min(FULL_SHARE * quota_bytes, quota_bytes - OVERWRITE_ROOM_BYTES))
        self.dataset = Dataset(leader, token, full_bytes)
        self.lifecycle = Lifecycle(run, self.dataset)
        self.finished = []
        self.error = None

    def run(self):
        methods = {
            workload.Drift: self.drift,
            workload.Lists: self.list_during_drift,
            workload.MassDeletion: self.delete_all,
            workload.FrozenWatchers: self.freeze_watchers,
            workload.Pipelines: self.send_pipelines,
            workload.Restart: self.lifecycle.restart,
            workload.CatchUp: self.lifecycle.catch_up,
            workload.Snapshot: self.lifecycle.snapshot,
            workload.Backup: self.lifecycle.back_up,
        }
        try:
            self.lifecycle.prepare_target()
            for step in self.steps:
                began = time.monotonic()
                methods[type(step)](step)
                peak = max(member.take_step_peak_bytes() for member in self.members) / MIB
                self.finished.append(f"{time.monotonic() - began:.0f} s and {peak:.0f} MiB")
        except Exception as error:
            self.error = error

    def check(self):
        if self.error:
            reason = self.error if isinstance(self.error, Failed) else repr(self.error)
            raise Failed(f"step {len(self.finished) + 1}: {reason}")

    def __str__(self):
        steps = ", ".join(self.finished) or "none"
        return f"finished steps: {steps}; {self.dataset.retries} retries"

    def drift(self, step):
        self.dataset.clear()
        for value_bytes in step.value_sizes:
            keys = self.dataset.fill(value_bytes, step.key_bytes, step.has_ttl)
            self.dataset.delete(keys.without_every(step.keep_every))
        self.dataset.check_count(self.members[0])

    def list_during_drift(self, step):
        # The previous step may have left more keys than the readers' budget allows for.
        self.dataset.clear()
        with listing(self.dataset, self.counts):
            self.drift(step.drift)

    def delete_all(self, step):
        self.lifecycle.fill(step.value_bytes)
        self.dataset.clear()
        self.dataset.fill(FILLER_BYTES)

    def freeze_watchers(self, step):
        self.dataset.fill(FILLER_BYTES)
        group = Group(step.protocol, 1, 1, Request.WATCH, (), Pace.NEVER_READS, bool(self.token), 0)
        new_session = sessions.prepare(group, self.token)
        tls = self.endpoint.tls_context()
        if tls and step.protocol.has_streams:
            tls.set_alpn_protocols(["h2"])
        key = "honest/feed"
        with contextlib.ExitStack() as stack:
            healthy = stack.enter_context(self.dataset.open(Watch, key))
            for _ in range(step.connections):
                frozen = stack.enter_context(connect(self.endpoint.http_port, tls))
                session = new_session()
                frozen.sendall(session.greeting + b"".join(session.batch()))
            member = self.members[0]
            wait_for(lambda: member.metric("raftkv_watchers") > step.connections, "the watchers")
            for number in range(EVENTS_BYTES // step.value_bytes):
                value = str(number).encode().ljust(step.value_bytes, b"v")
                self.dataset.retry(healthy.put, key, value)
                if healthy.get(key) != value:
                    raise Failed(f"the healthy watcher missed event {number}")
        # Later steps need the room.
        self.put(key.encode(), b"")

    def send_pipelines(self, step):
        self.dataset.fill(FILLER_BYTES)
        # With a short key, the whole pipeline arrives in one read.
        key, value = b"k", b"v" * step.value_bytes
        self.put(key, value)
        replies = b"$%d\r\n%s\r\n" % (len(value), value) * step.reads + b"+OK\r\n"
        if step.uses_mget:
            pipeline = redis_command(b"MGET", *[key] * step.reads)
            replies = b"*%d\r\n" % step.reads + replies
        else:
            pipeline = redis_command(b"GET", key) * step.reads
        pipeline += redis_command(b"SET", b"honest/written", b"1")

        def send(sockets):
            for received in exchange(sockets, pipeline):
                if received != replies:
                    error = re.search(rb"-.*", received)
                    raise redis_error("a pipeline", error[0] if error else received[:80])

        with contextlib.ExitStack() as stack:
            sockets = []
            for _ in range(step.connections):
                sockets.append(stack.enter_context(self.dataset.open(Redis)).socket)
            for _ in range(PIPELINE_ROUNDS):
                self.dataset.retry(send, sockets)
        self.put(key, b"")

    def put(self, key, value):
        with self.dataset.open(Redis) as redis:
            self.dataset.retry(redis.request, b"SET", key, value)


def exchange(sockets, pipeline):
    """Sends a pipeline on all sockets at once, and returns the replies of each as bytes.

    It reads the sockets in turns and parses nothing, so that none of them is a slow client.
    """
    ping, pong = redis_command(b"PING"), b"+PONG\r\n"
    replies = [bytearray() for _ in sockets]
    with selectors.DefaultSelector() as selector:
        for connection, received in zip(sockets, replies):
            selector.register(connection, selectors.EVENT_READ, received)
        for connection in sockets:
            connection.sendall(pipeline + ping)
        while selector.get_map():
            if not (ready := selector.select(DEADLINE_SECONDS)):
                raise Failed(f"no pipeline got a reply for {DEADLINE_SECONDS} s")
            for (connection, _, _, received), _ in ready:
                if not (chunk := connection.recv(READ_BYTES)):
                    raise Failed("the member closed the connection of a pipeline")
                received += chunk
                if received.endswith(pong):
                    del received[-len(pong) :]
                    selector.unregister(connection)
    return replies
