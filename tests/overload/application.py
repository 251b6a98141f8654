"""Performs the steps of a workload as the honest user.

The application stays below the quota, so a rejected write or a lost connection is a failure. It
retries only requests that time out, which a slow machine can cause.
"""

import contextlib
import itertools
import re
import selectors
import signal
import threading
import time

from support.members import Failed

from . import sessions
from .honest import PAUSE_SECONDS, Http, Redis, Unavailable, Watch, redis_error
from .member import DEADLINE_SECONDS, connect
from .mix import Group, Pace, Request
from .requests import redis_command
from .workload import Drift, FrozenWatchers, LaggingFollower, MassDeletion, Pipelines

# The history takes up to another quarter of the quota.
FULL_SHARE = 0.68
# Upper bounds of what the quota counts besides a key and its value. A TTL also copies the key.
KEY_OVERHEAD_BYTES = 100
TTL_OVERHEAD_BYTES = 240

# Tiny values fill only a part of the store, which keeps a seed short.
FILL_KEYS_MAX = 100_000
BATCH_KEYS_MAX = 1000
BATCH_BYTES = 500_000
FILLER_BYTES = 50_000

# More than the 4 MiB to which Linux grows a send buffer.
EVENTS_BYTES = 6_000_000
PIPELINE_ROUNDS = 2
READ_BYTES = 256 << 10


class Application(threading.Thread):
    def __init__(self, steps, members, token):
        super().__init__(daemon=True)
        self.steps = steps
        self.members = members
        self.endpoint = members[0].endpoint
        self.token = token
        self.full_bytes = int(FULL_SHARE * members[0].metric("raftkv_store_quota_bytes"))
        self.stored_bytes = 0
        self.key_numbers = itertools.count()
        self.redis = None
        self.step_seconds = []
        self.retries = 0
        self.error = None

    def run(self):
        methods = {
            Drift: self.drift,
            MassDeletion: self.delete_all,
            FrozenWatchers: self.freeze_watchers,
            Pipelines: self.send_pipelines,
            LaggingFollower: self.suspend_follower,
        }
        try:
            for step in self.steps:
                began = time.monotonic()
                with self.open(Redis) as self.redis:
                    methods[type(step)](step)
                self.step_seconds.append(time.monotonic() - began)
        except Exception as error:
            self.error = error

    def check(self):
        if self.error:
            reason = self.error if isinstance(self.error, Failed) else repr(self.error)
            raise Failed(f"step {len(self.step_seconds) + 1}: {reason}")

    def __str__(self):
        times = ", ".join(f"{seconds:.0f} s" for seconds in self.step_seconds)
        return f"finished steps: {times or 'none'}; {self.retries} retries"

    def drift(self, step):
        self.clear()
        for value_bytes in step.value_sizes:
            keys, entry_bytes = self.fill(value_bytes, step.key_bytes, step.has_ttl)
            del keys[:: step.keep_every]
            if step.has_ttl:
                self.expire(keys)
            else:
                for batch in batches(keys, step.key_bytes):
                    self.retry(self.redis.request, b"DEL", *batch)
            self.stored_bytes -= len(keys) * entry_bytes

    def expire(self, keys):
        remaining = self.members[0].metric("raftkv_store_keys") - len(keys)
        for batch in batches(keys, len(keys[0])):
            self.retry(self.redis.pipeline, [(b"PEXPIRE", key, b"200") for key in batch])
        wait_for(lambda: self.members[0].metric("raftkv_store_keys") <= remaining, "the expiry")

    def delete_all(self, step):
        self.clear()
        self.fill(step.value_bytes)
        self.clear()
        self.fill(FILLER_BYTES)

    def freeze_watchers(self, step):
        self.fill(FILLER_BYTES)
        group = Group(step.protocol, 1, 1, Request.WATCH, (), Pace.NEVER_READS, bool(self.token), 0)
        new_session = sessions.prepare(group, self.token)
        tls = self.endpoint.tls_context()
        if tls and step.protocol.has_streams:
            tls.set_alpn_protocols(["h2"])
        key = "honest/feed"
        with contextlib.ExitStack() as stack:
            healthy = stack.enter_context(self.open(Watch, key))
            for _ in range(step.connections):
                frozen = stack.enter_context(connect(self.endpoint.http_port, tls))
                session = new_session()
                frozen.sendall(session.greeting + b"".join(session.batch()))
            member = self.members[0]
            wait_for(lambda: member.metric("raftkv_watchers") > step.connections, "the watchers")
            for number in range(EVENTS_BYTES // step.value_bytes):
                value = str(number).encode().ljust(step.value_bytes, b"v")
                self.retry(healthy.put, key, value)
                if healthy.get(key) != value:
                    raise Failed(f"the healthy watcher missed event {number}")

    def send_pipelines(self, step):
        self.fill(FILLER_BYTES)
        # With a short key, the whole pipeline arrives in one read.
        key, value = b"k", b"v" * step.value_bytes
        self.retry(self.redis.request, b"SET", key, value)
        replies = b"$%d\r\n%s\r\n" % (len(value), value) * step.reads + b"+OK\r\n"
        if step.uses_mget:
            pipeline = redis_command(b"MGET", *[key] * step.reads)
            replies = b"*%d\r\n" % step.reads + replies
        else:
            pipeline = redis_command(b"GET", key) * step.reads
        pipeline += redis_command(b"SET", b"data/written", b"1")

        def send(sockets):
            for received in exchange(sockets, pipeline):
                if received != replies:
                    error = re.search(rb"-.*", received)
                    raise redis_error("a pipeline", error[0] if error else received[:80])

        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(self.open(Redis)) for _ in range(step.connections)]
            for _ in range(PIPELINE_ROUNDS):
                self.retry(send, [connection.socket for connection in connections])

    def suspend_follower(self, _step):
        self.fill(FILLER_BYTES)
        leader, follower = self.members[0], self.members[-1]
        self.wait_until_caught_up(follower)
        received_bytes = follower.metric("raftkv_peer_snapshot_received_bytes_total")
        began = time.time()
        # How much log the leader keeps depends on the timing of its snapshots.
        for refills in (1, 4):
            follower.process.send_signal(signal.SIGSTOP)
            for _ in range(refills):
                self.clear()
                self.fill(FILLER_BYTES)
            follower.process.send_signal(signal.SIGCONT)
            self.wait_until_caught_up(follower)
            if follower.metric("raftkv_peer_snapshot_received_bytes_total") > received_bytes:
                break
        else:
            raise Failed("the follower caught up without a snapshot")
        last_backup = "raftkv_backup_last_success_timestamp_seconds"
        wait_for(lambda: leader.metric(last_backup) > began, "a backup")

    def wait_until_caught_up(self, follower):
        index = self.members[0].metric("raftkv_raft_applied_index")
        wait_for(lambda: follower.metric("raftkv_raft_applied_index") >= index, "the follower")

    def fill(self, value_bytes, key_bytes=24, has_ttl=False):
        """Adds keys until the store is full. Returns them, and the bytes that each one takes."""
        entry_bytes = key_bytes + value_bytes + KEY_OVERHEAD_BYTES
        entry_bytes += key_bytes + TTL_OVERHEAD_BYTES if has_ttl else 0
        count = min((self.full_bytes - self.stored_bytes) // entry_bytes, FILL_KEYS_MAX)
        numbers = itertools.islice(self.key_numbers, count)
        keys = [(b"data/%09d" % number).ljust(key_bytes, b"k") for number in numbers]
        value = b"v" * value_bytes
        for batch in batches(keys, entry_bytes):
            if has_ttl:
                commands = [(b"SET", key, value, b"EX", b"3600") for key in batch]
            else:
                commands = [[b"MSET"] + [word for key in batch for word in (key, value)]]
            self.retry(self.redis.pipeline, commands)
        self.stored_bytes += count * entry_bytes
        return keys, entry_bytes

    def clear(self):
        with self.open(Http) as http:
            self.retry(http.request, "DELETE", "/v1/kv?prefix=data/").read()
        self.stored_bytes = 0

    def open(self, protocol, *arguments):
        return contextlib.closing(self.retry(protocol, self.endpoint, self.token, *arguments))

    def retry(self, request, *arguments):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while True:
            try:
                return request(*arguments)
            except Unavailable:
                if time.monotonic() > deadline:
                    raise
            self.retries += 1
            time.sleep(PAUSE_SECONDS)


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


def batches(keys, entry_bytes):
    size = min(BATCH_BYTES // entry_bytes, BATCH_KEYS_MAX)
    return [keys[start : start + size] for start in range(0, len(keys), size)]


def wait_for(condition, subject):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"gave up waiting for {subject} after {DEADLINE_SECONDS} s")
        time.sleep(PAUSE_SECONDS)
