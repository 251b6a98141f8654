"""The asyncio client, which has the logic of the blocking one too."""

import builtins
import json
import time
from collections.abc import AsyncGenerator, Iterable
from typing import Self, Unpack

from . import _leases
from ._cluster import Cluster
from ._follow import follow
from ._http import Request, escape
from ._leases import AsyncLease, AsyncLock
from ._operations import Compare, Delete, Entry, HasId, Incr, Operation, Put, TxnResult, Value
from ._operations import decode_entry, decode_result, decode_value
from ._settings import Endpoints, Options, Settings
from ._time import Duration, seconds


class AsyncClient:
    """A client for the tasks of one event loop.

    `endpoints` is a list of members, or one string with commas. It defaults to RAFTKV_ENDPOINTS, and
    each credential to its RAFTKV_ variable. Durations are seconds or timedeltas. `timeout` limits a
    whole call with its retries, and is 10 s by default.
    """

    def __init__(self, endpoints: Endpoints = None, **options: Unpack[Options]) -> None:
        self._cluster = Cluster(Settings(endpoints, options))

    @classmethod
    def _from_settings(cls, settings: Settings) -> Self:
        client = cls.__new__(cls)
        client._cluster = Cluster(settings)
        return client

    async def get(self, key: str, *, timeout: Duration | None = None) -> bytes | None:
        """Returns the value of a key, or None if it is missing."""
        page = (await self._cluster.call(Request("GET", f"/v1/kv?key={escape(key)}"), timeout)).json()
        return decode_value(page["kvs"][0]) if page["kvs"] else None

    async def entry(self, key: str, *, timeout: Duration | None = None) -> Entry | None:
        """Returns the value of a key with its revision, or None if it is missing."""
        page = (await self._cluster.call(Request("GET", f"/v1/kv?key={escape(key)}"), timeout)).json()
        return decode_entry(page["kvs"][0]) if page["kvs"] else None

    async def list(self, prefix: str, *, timeout: Duration | None = None) -> builtins.list[Entry]:
        """Returns all keys with this prefix in order, as they were at one revision."""
        deadline = time.monotonic() + self._cluster.timeout(timeout)
        first = target = f"/v1/kv?prefix={escape(prefix)}"
        entries: builtins.list[Entry] = []
        while True:
            page = (await self._cluster.call(Request("GET", target), _until(deadline))).json()
            entries += map(decode_entry, page["kvs"])
            if "cursor" not in page:
                return entries
            target = f"{first}&cursor={escape(page['cursor'])}"

    async def put(
        self,
        key: str,
        value: Value,
        *,
        ttl: Duration | None = None,
        lease: HasId | int | None = None,
        keep_ttl: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Writes a key, and returns the revision. The key expires after `ttl`, or with `lease`."""
        put = Put(key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl)
        return (await self.txn(then=[put], timeout=timeout)).revision

    async def create(
        self,
        key: str,
        value: Value,
        *,
        ttl: Duration | None = None,
        lease: HasId | int | None = None,
        timeout: Duration | None = None,
    ) -> int | None:
        """Writes a key only if it is missing. Returns the revision, or None if the key exists."""
        return await self.compare_and_set(key, value, revision=0, ttl=ttl, lease=lease, timeout=timeout)

    async def compare_and_set(
        self,
        key: str,
        value: Value,
        *,
        revision: int,
        ttl: Duration | None = None,
        lease: HasId | int | None = None,
        keep_ttl: bool = False,
        timeout: Duration | None = None,
    ) -> int | None:
        """Writes a key only if its last write has this revision. Returns the new revision, or None."""
        put = Put(key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl)
        result = await self.txn(when=[Compare(key, revision=revision)], then=[put], timeout=timeout)
        return result.revision if result else None

    async def incr(self, key: str, by: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Adds to a counter, and returns the new number. `ttl` applies only if the counter is new."""
        add = Incr(key, by)
        if ttl is None:
            result = await self.txn(then=[add], timeout=timeout)
        else:
            start = Put(key, "0", ttl=ttl)
            result = await self.txn(when=[Compare(key, exists=False)], then=[start, add], otherwise=[add], timeout=timeout)
        return int(result.results[-1])

    async def delete(self, key: str, *, timeout: Duration | None = None) -> bool:
        """Deletes a key, and returns whether it existed."""
        return bool((await self.txn(then=[Delete(key)], timeout=timeout)).results[0])

    async def delete_prefix(self, prefix: str, *, timeout: Duration | None = None) -> int:
        """Deletes all keys with a prefix atomically, and returns their number. It must not be empty."""
        request = Request("DELETE", f"/v1/kv?prefix={escape(prefix)}", is_write=True)
        return int((await self._cluster.call(request, timeout)).json()["deleted"])

    async def touch(self, key: str, *, timeout: Duration | None = None) -> bytes | None:
        """Restarts the TTL of a key, or of its lease. Returns the value, or None if it is missing."""
        deadline = time.monotonic() + self._cluster.timeout(timeout)
        while entry := await self.entry(key, timeout=_until(deadline)):
            # The renewal fails if the key has just expired, or has been written with a new TTL.
            if not entry.lease or await _leases.renew(self._cluster, entry.lease, _until(deadline)):
                return entry.value
        return None

    async def txn(
        self,
        *,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        timeout: Duration | None = None,
    ) -> TxnResult:
        """Runs `then` if all conditions in `when` hold, and else `otherwise`, in one atomic step."""
        parts = {"if": when, "then": then, "else": otherwise}
        body = json.dumps({name: [each._encode() for each in part] for name, part in parts.items()})
        # A key in the body is also safe from proxies, which normalize paths.
        result = (await self._cluster.call(Request("POST", "/v1/txn", body.encode(), is_write=True), timeout)).json()
        return TxnResult(result["succeeded"], result["revision"], [decode_result(each) for each in result["results"]])

    async def lease(self, ttl: Duration, *, timeout: Duration | None = None) -> AsyncLease:
        """Grants a lease, and renews it in the background."""
        return await _leases.grant(self._cluster, seconds("ttl", ttl), timeout)

    def lock(self, name: str, *, ttl: Duration = 15, wait: Duration | None = None, value: str = "") -> AsyncLock:
        """Returns a lock that is not acquired yet. `value` describes the holder to other clients.

        The lock of a crashed holder expires after `ttl`. Without `wait`, an acquisition waits forever.
        """
        return AsyncLock(self._cluster, name, ttl, wait, value)

    def follow(self, prefix: str, *, timeout: Duration | None = None) -> AsyncGenerator[dict[str, bytes], None]:
        """Yields all keys with this prefix, and again after each transaction that changes them.

        It waits out any outage, unless `timeout` limits that. It ends when the client is closed.
        """
        return follow(self._cluster, prefix, timeout)

    async def close(self) -> None:
        """Ends all calls, tasks and connections. Leases and locks that are still held will expire."""
        await self._cluster.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _until(deadline: float) -> float:
    """Returns the timeout for the next request of a call that needs several."""
    return max(deadline - time.monotonic(), 0.001)
