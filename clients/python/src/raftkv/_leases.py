"""Leases that renew themselves, and the locks that build on them."""

import asyncio
import logging
import math
import os
import time
from dataclasses import dataclass
from typing import Self

from ._cluster import ROUND_PAUSE, Cluster
from ._errors import Closed, Error, Locked, Unavailable
from ._http import Request, escape
from ._operations import Compare, decode_entry, decode_key
from ._time import Duration, Stopwatch, milliseconds, seconds

RENEWAL_TIMEOUT_MAX = 10
POLL_SECONDS_MAX = 5
# How long a cancelled wait takes at most to leave the lock's queue. It allows for one failover.
CLEANUP_TIMEOUT = 2

log = logging.getLogger("raftkv")


async def renew(cluster: Cluster, lease: int, timeout: float) -> bool:
    """Restarts the TTL of a lease. Returns False if the lease has ended."""
    try:
        await cluster.call(Request("POST", f"/v1/leases/{lease}", is_unlimited=True), timeout)
    except Error as error:
        if error.code != "not_found":
            raise
        return False
    return True


async def grant(cluster: Cluster, ttl: float, timeout: Duration | None) -> "AsyncLease":
    # The cluster starts its countdown before the response arrives, so ours must start earlier.
    sent = Stopwatch()
    granted = await cluster.call(Request("POST", f"/v1/leases?ttl={milliseconds(ttl)}", is_write=True), timeout)
    return AsyncLease(cluster, granted.json()["lease"], ttl, sent)


class AsyncLease:
    """A lease that is renewed in the background, also through an outage, until it ends."""

    def __init__(self, cluster: Cluster, lease: int, ttl: float, renewed: Stopwatch) -> None:
        self.id = lease
        self._cluster = cluster
        self._ttl = ttl
        self._renewed = renewed
        self._is_revoked = False
        self._pid = os.getpid()
        # A lock that has counted as lost must stay lost, because its holder has stopped working.
        self._ends_when_overdue = False
        self._renewals = cluster.jobs.spawn(self._keep_alive())

    def is_valid(self) -> bool:
        """Returns whether the lease has at least a quarter of its TTL left. It sends no request."""
        # A forked process has a copy of this object, but not its renewals.
        is_renewing = self._pid == os.getpid() and not self._renewals.done()
        return is_renewing and not self._is_revoked and self._left() > 0

    async def wait_ended(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease has expired or is revoked. Returns False if the timeout comes first."""
        limit = None if timeout is None else seconds("timeout", timeout, may_be_zero=True)
        self._cluster.check_loop()
        await asyncio.wait([self._renewals], timeout=limit)
        return self._renewals.done()

    async def revoke(self, *, timeout: Duration | None = None) -> None:
        """Ends the lease and deletes its keys. After Unavailable, it goes on in the background."""
        limit = self._cluster.timeout(timeout)
        self._cluster.check_loop()
        self._is_revoked = True
        self._renewals.cancel()
        try:
            await self._send_revocation(limit)
        except (Unavailable, asyncio.CancelledError):
            if not self._cluster.jobs.is_closed:
                self._cluster.jobs.spawn(self._keep_revoking())
            raise

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._leave(None)

    async def _leave(self, timeout: float | None) -> None:
        """Revokes the lease without hiding the result of the work that it has covered."""
        if self._is_revoked:
            return
        try:
            await self.revoke(timeout=timeout)
        except (Unavailable, Closed) as error:
            log.warning("lease %d is not revoked yet: %s", self.id, error)

    def _left(self) -> float:
        return self._ttl * 0.75 - self._renewed.elapsed()

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(self._ttl / 4 - self._renewed.elapsed())
            sent, left = Stopwatch(), self._left()
            if self._ends_when_overdue and left <= 0:
                return log.warning("lost lease %d: no member has renewed it in time", self.id)
            try:
                if not await renew(self._cluster, self.id, min(left if left > 0 else self._ttl / 2, RENEWAL_TIMEOUT_MAX)):
                    return log.warning("lost lease %d: it has expired or was revoked", self.id)
            except Unavailable:
                continue
            except Error as error:
                return log.warning("lost lease %d: %s", self.id, error)
            if not self._ends_when_overdue or self._left() > 0:
                self._renewed = sent

    async def _send_revocation(self, timeout: float | None) -> None:
        try:
            await self._cluster.call(Request("DELETE", f"/v1/leases/{self.id}", is_write=True, is_unlimited=True), timeout)
        except Error as error:
            if error.code != "not_found":
                raise

    async def _keep_revoking(self) -> None:
        """A lease does not expire during an outage, so its lock would stay taken long after it."""
        while True:
            try:
                return await self._send_revocation(None)
            except Unavailable:
                continue
            except Error as error:
                return log.warning("lease %d is left to expire: %s", self.id, error)


@dataclass(frozen=True)
class _Held:
    lease: AsyncLease
    key: str
    token: int


class AsyncLock:
    """A distributed lock, for one task at a time.

    Each acquisition has its own lease, and ends by revoking it. Otherwise a request that a hung
    member reads late could take the lock again.
    """

    def __init__(self, cluster: Cluster, name: str, ttl: Duration, wait: Duration | None, value: str) -> None:
        self.name = name
        self._cluster = cluster
        self._ttl = seconds("ttl", ttl)
        self._wait = math.inf if wait is None else seconds("wait", wait, may_be_zero=True)
        self._target = f"/v1/locks/{escape(name)}?value={escape(value)}"
        self._acquisition: asyncio.Task[_Held | None] | None = None
        self._held: _Held | None = None

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each new holder."""
        return self._require_held().token

    @property
    def guard(self) -> Compare:
        """A condition that lets a transaction succeed only while this acquisition holds the lock."""
        held = self._require_held()
        return Compare(held.key, create_revision=held.token)

    def is_held(self) -> bool:
        """Returns whether it is safe to go on working. It sends no request."""
        held = self._held
        return held is not None and held.lease.is_valid()

    async def acquire(self, *, timeout: Duration | None = None) -> bool:
        """Waits for the lock. Returns False if the wait runs out, or if `release` ends it."""
        if self._acquisition is not None:
            raise RuntimeError(f"this object already holds or awaits {self.name!r}; call lock() for another")
        acquisition = self._acquisition = self._cluster.jobs.spawn(self._acquire(self._cluster.timeout(timeout)))
        try:
            await asyncio.wait([acquisition])
        except asyncio.CancelledError:
            if self._acquisition is acquisition:
                await self._leave(CLEANUP_TIMEOUT)
            raise
        if self._acquisition is not acquisition:
            return False
        if self._held is None:
            self._acquisition = None
        if acquisition.cancelled():
            raise Closed()
        return acquisition.result() is not None

    async def release(self, *, timeout: Duration | None = None) -> None:
        """Releases the lock, or ends the wait for it."""
        if lease := await self._detach():
            await lease.revoke(timeout=timeout)

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise Locked(f"another client holds the lock {self.name!r}", "locked")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._leave(None)

    def _require_held(self) -> _Held:
        if self._held is None:
            raise RuntimeError(f"the lock {self.name!r} has not been acquired")
        return self._held

    async def _leave(self, timeout: float | None) -> None:
        if lease := await self._detach():
            await lease._leave(timeout)

    async def _detach(self) -> AsyncLease | None:
        """Ends the wait, which then revokes its lease, or returns the lease that holds the lock."""
        acquisition, held = self._acquisition, self._held
        self._acquisition = self._held = None
        if acquisition is not None and acquisition.cancel():
            await asyncio.wait([acquisition])
        return held.lease if held else None

    async def _acquire(self, timeout: float) -> _Held | None:
        deadline = time.monotonic() + self._wait
        lease = held = None
        try:
            while held is None:
                try:
                    if lease is None or lease._renewals.done():
                        lease = await grant(self._cluster, self._ttl, timeout)
                    held = await self._poll(lease, deadline - time.monotonic(), timeout)
                except Error as error:
                    if error.code == "not_found" and lease is not None:
                        # The lease has expired, for example while this process was paused.
                        lease._renewals.cancel()
                        lease = None
                    elif error.code != "locked" and not isinstance(error, Unavailable):
                        raise
                    if time.monotonic() >= deadline:
                        if error.code == "locked":
                            return None
                        raise
            self._held = held
            return held
        finally:
            if lease is not None and held is None:
                await lease._leave(CLEANUP_TIMEOUT)

    async def _poll(self, lease: AsyncLease, left: float, timeout: float) -> _Held:
        """Waits for a few seconds. After the error "locked", the lease keeps its place in the queue."""
        wait = min(max(left, 0), POLL_SECONDS_MAX)
        target = f"{self._target}&lease={lease.id}" + (f"&wait={milliseconds(wait)}" if wait else "")
        lock = (await self._cluster.call(Request("POST", target, is_unlimited=True, quiet=wait), timeout)).json()
        key = decode_key(lock)
        if key.rpartition("/")[0] != self.name:
            raise Error(f"a proxy has changed the name of the lock {self.name!r}; avoid empty parts and dots in it")
        if not lease.is_valid():
            await asyncio.sleep(ROUND_PAUSE)
            raise Unavailable(f"no member has renewed the lease of the lock {self.name!r} in time", "unavailable")
        lease._ends_when_overdue = True
        held = _Held(lease, key, lock["token"])
        checks = self._cluster.jobs.spawn(self._end_when_deleted(held))
        lease._renewals.add_done_callback(lambda _: checks.cancel())
        return held

    async def _end_when_deleted(self, held: _Held) -> None:
        """Deleting the key releases the lock but keeps the lease, so the renewals would not notice.

        This runs beside them, so that a slow read delays none.
        """
        period = self._ttl / 4
        read = Request("GET", f"/v1/kv?key={escape(held.key)}", is_unlimited=True, quiet=min(period, POLL_SECONDS_MAX))
        while True:
            await asyncio.sleep(period)
            try:
                entries = (await self._cluster.call(read, None)).json()["kvs"]
            except Error:
                # A failed read says nothing about the key, and the renewals notice an outage.
                continue
            if not entries or decode_entry(entries[0]).create_revision != held.token:
                held.lease._renewals.cancel()
                return log.warning("lost the lock %r: its key was deleted", self.name)
