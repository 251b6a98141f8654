"""Writes, overwrites and deletes the keys below `data/`, and tracks their share of the quota.

The data stays within the quota, so a rejected write or a lost connection is a failure. Only
requests that time out are retried, because a slow machine can cause that.
"""

import contextlib
import itertools
import json
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from support.members import Failed

from .background import Background, wait_for
from .honest import PAUSE_SECONDS, Compacted, Http, Redis, Unavailable
from .member import DEADLINE_SECONDS

KEY_BYTES = 24
# What the quota counts besides a key and its value. A TTL also copies the key.
KEY_OVERHEAD_BYTES = 88
TTL_OVERHEAD_BYTES = 176

BATCH_BYTES = 500_000
# An overwrite reserves its size as if its keys were new. This is room for a value of 1 MiB.
OVERWRITE_ROOM_BYTES = 1_300_000


@dataclass(frozen=True)
class Keys:
    """Numbered keys of one size. A `range` represents millions of them without any memory."""

    numbers: Sequence
    value_bytes: int
    key_bytes: int = KEY_BYTES
    has_ttl: bool = False

    def __len__(self):
        return len(self.numbers)

    def __getitem__(self, part):
        return replace(self, numbers=self.numbers[part])

    def __iter__(self):
        pattern = b"data/%09d" + b"k" * (self.key_bytes - len("data/") - 9)
        return (pattern % number for number in self.numbers)

    def without_every(self, stride):
        numbers = list(self.numbers)
        del numbers[::stride]
        return replace(self, numbers=numbers)

    @property
    def entry_bytes(self):
        ttl_bytes = self.key_bytes + TTL_OVERHEAD_BYTES if self.has_ttl else 0
        return self.key_bytes + self.value_bytes + KEY_OVERHEAD_BYTES + ttl_bytes

    @property
    def size_bytes(self):
        return len(self) * self.entry_bytes

    def batches(self, has_values):
        entry_bytes = self.entry_bytes - (0 if has_values else self.value_bytes)
        size = max(1, BATCH_BYTES // entry_bytes)
        return [self[start : start + size] for start in range(0, len(self), size)]


class Dataset:
    """The application's data at the leader. `fill` adds keys up to `full_bytes`."""

    def __init__(self, leader, token, full_bytes):
        self.leader = leader
        self.token = token
        self.full_bytes = full_bytes
        self.stored_bytes = 0
        self.key_count = 0
        self.newest = Keys(range(0), 0)
        self.retries = 0

    def fill(self, value_bytes, key_bytes=KEY_BYTES, has_ttl=False):
        """Adds keys until the store is full, and returns them."""
        entry_bytes = Keys((), value_bytes, key_bytes, has_ttl).entry_bytes
        count = (self.full_bytes - self.stored_bytes) // entry_bytes
        return self.add(count, value_bytes, key_bytes, has_ttl)

    def add(self, count, value_bytes, key_bytes=KEY_BYTES, has_ttl=False):
        first = self.newest.numbers.stop
        keys = self.newest = Keys(range(first, first + count), value_bytes, key_bytes, has_ttl)
        with self.open(Redis) as redis:
            for batch in keys.batches(has_values=True):
                self.write(redis, batch, b"v" * value_bytes)
        self.stored_bytes += keys.size_bytes
        self.key_count += count
        if (size := self.leader.metric("raftkv_store_size_bytes")) < 0.99 * self.stored_bytes:
            raise Failed(f"the quota counts {size:,.0f} bytes instead of {self.stored_bytes:,}")
        return keys

    def write(self, redis, keys, value):
        if keys.has_ttl:
            self.retry(redis.pipeline, [(b"SET", key, value, b"EX", b"3600") for key in keys])
        else:
            self.retry(redis.put_all, list(keys), value)

    def overwriting(self, keys, is_scattered=True):
        """Overwrites keys during a `with` block. The progress is in bytes, as the quota counts.

        With scattered batches, a copy of the tree soon shares no node. Consecutive ones are faster.
        """
        batches = keys.batches(has_values=True)
        if is_scattered:
            batches = [keys[start :: len(batches)] for start in range(len(batches))]

        def overwrite():
            with self.open(Redis) as redis:
                for letter in itertools.cycle((b"a", b"b", b"c")):
                    for batch in batches:
                        self.write(redis, batch, letter * keys.value_bytes)
                        yield batch.size_bytes

        return Background("the overwrites", overwrite())

    def grow_log(self, size_bytes):
        """Writes this much log with a few large writes, and leaves the data as it is."""
        with self.open(Redis) as redis:
            for _ in range(size_bytes // BATCH_BYTES):
                self.retry(redis.put, "honest/log", b"v" * BATCH_BYTES)
            self.retry(redis.put, "honest/log", b"")

    def delete(self, keys):
        """Deletes keys in batches, or lets them expire if they have a TTL."""
        with self.open(Redis) as redis:
            for batch in keys.batches(has_values=False):
                if keys.has_ttl:
                    self.retry(redis.pipeline, [(b"PEXPIRE", key, b"200") for key in batch])
                else:
                    self.retry(redis.request, b"DEL", *batch)
        self.stored_bytes -= keys.size_bytes
        self.key_count -= len(keys)
        if keys.has_ttl:
            wait_for(lambda: self.count(self.leader) == self.key_count, "the expiry")

    def clear(self):
        """Deletes all keys with one request."""
        with self.open(Http) as http:
            self.retry(http.request, "DELETE", "/v1/kv?prefix=data/").read()
        self.stored_bytes = 0
        self.key_count = 0
        self.check_count(self.leader)

    def count(self, member, parameters=""):
        with contextlib.closing(Http(member.endpoint, self.token)) as http:
            path = f"/v1/kv?prefix=data/&count_only=true{parameters}"
            return json.load(self.retry(http.request, "GET", path))["count"]

    def check_count(self, member):
        if (count := self.count(member)) != self.key_count:
            raise Failed(f"{member.name} has {count:,} keys instead of {self.key_count:,}")

    def is_compacted(self, revision):
        with self.open(Http) as http, contextlib.suppress(Compacted):
            self.retry(http.request, "GET", f"/v1/kv?key=data/&revision={revision}").read()
            return False
        return True

    def open(self, protocol, *arguments):
        connection = self.retry(protocol, self.leader.endpoint, self.token, *arguments)
        return contextlib.closing(connection)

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
