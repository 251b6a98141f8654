"""The blocking client, which waits for an asyncio client in a thread of its own."""

import asyncio
import functools
import os
import weakref
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

from ._client import AsyncClient
from ._errors import Closed
from ._leases import AsyncLease, AsyncLock
from ._operations import Compare
from ._settings import Endpoints, Options, Settings
from ._thread import LoopThread
from ._time import Duration

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate["Client", P], T]:
    @functools.wraps(method)
    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        thread = self._thread()
        return thread.run(method(thread.client, *args, **kwargs))

    return call


class Client:
    """A blocking client, with the arguments and methods of AsyncClient. Threads may share it.

    A forked process can go on using it, and gets its own connections.
    """

    def __init__(self, endpoints: Endpoints = None, **options: Unpack[Options]) -> None:
        self._settings = Settings(endpoints, options)
        self._threads: dict[int, LoopThread] = {}
        self._is_closed = False

    get = _blocking(AsyncClient.get)
    entry = _blocking(AsyncClient.entry)
    list = _blocking(AsyncClient.list)
    put = _blocking(AsyncClient.put)
    create = _blocking(AsyncClient.create)
    compare_and_set = _blocking(AsyncClient.compare_and_set)
    incr = _blocking(AsyncClient.incr)
    delete = _blocking(AsyncClient.delete)
    delete_prefix = _blocking(AsyncClient.delete_prefix)
    touch = _blocking(AsyncClient.touch)
    txn = _blocking(AsyncClient.txn)

    def lease(self, ttl: Duration, *, timeout: Duration | None = None) -> "Lease":
        """Grants a lease, and renews it in the background."""
        thread = self._thread()
        return Lease(self, thread.run(thread.client.lease(ttl, timeout=timeout)))

    def lock(self, name: str, *, ttl: Duration = 15, wait: Duration | None = None, value: str = "") -> "Lock":
        """Returns a lock that is not acquired yet. See AsyncClient.lock."""
        return Lock(self, self._thread().client.lock(name, ttl=ttl, wait=wait, value=value))

    def follow(self, prefix: str, *, timeout: Duration | None = None) -> "Follower":
        """Yields all keys with this prefix, and again after each change. See AsyncClient.follow."""
        return Follower(self, self._thread().client.follow(prefix, timeout=timeout))

    def close(self) -> None:
        """Ends all calls, connections and the thread. Leases and locks that are still held will expire."""
        self._is_closed = True
        if thread := self._threads.get(os.getpid()):
            thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _thread(self) -> LoopThread:
        """Starts the thread on first use. It needs no mutex, which a fork could copy while locked."""
        pid = os.getpid()
        if pid not in self._threads and not self._is_closed:
            thread = LoopThread(AsyncClient._from_settings(self._settings))
            if self._threads.setdefault(pid, thread) is thread and not self._is_closed:
                weakref.finalize(self, thread.close)
            else:
                thread.close()
        if self._is_closed:
            raise Closed()
        return self._threads[pid]


class _Handle:
    """An object that a client has returned. It keeps the client from being collected."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._run = client._thread().run


class Lease(_Handle):
    """A lease that is renewed in the background, also through an outage, until it ends."""

    def __init__(self, client: Client, lease: AsyncLease) -> None:
        super().__init__(client)
        self.id = lease.id
        self._lease = lease

    def is_valid(self) -> bool:
        """Returns whether the lease has at least a quarter of its TTL left. It sends no request."""
        return self._lease.is_valid()

    def wait_ended(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease has expired or is revoked. Returns False if the timeout comes first."""
        return self._run(self._lease.wait_ended(timeout))

    def revoke(self, *, timeout: Duration | None = None) -> None:
        """Ends the lease and deletes its keys. After Unavailable, it goes on in the background."""
        self._run(self._lease.revoke(timeout=timeout))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # A closed client has left the lease to expire.
        with suppress(Closed):
            self._run(self._lease.__aexit__())


class Lock(_Handle):
    """A distributed lock, for one thread at a time. Another thread may `release` it to end a wait."""

    def __init__(self, client: Client, lock: AsyncLock) -> None:
        super().__init__(client)
        self.name = lock.name
        self._lock = lock

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each new holder."""
        return self._lock.token

    @property
    def guard(self) -> Compare:
        """A condition that lets a transaction succeed only while this acquisition holds the lock."""
        return self._lock.guard

    def is_held(self) -> bool:
        """Returns whether it is safe to go on working. It sends no request."""
        return self._lock.is_held()

    def acquire(self, *, timeout: Duration | None = None) -> bool:
        """Waits for the lock. Returns False if the wait runs out, or if `release` ends it."""
        return self._run(self._lock.acquire(timeout=timeout))

    def release(self, *, timeout: Duration | None = None) -> None:
        """Releases the lock, or ends the wait for it."""
        self._run(self._lock.release(timeout=timeout))

    def __enter__(self) -> Self:
        self._run(self._lock.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        # A closed client has left the lock to expire.
        with suppress(Closed):
            self._run(self._lock.__aexit__())


class Follower(_Handle):
    """An iterator over the copies of a prefix. Any thread may `close` it to end the iteration."""

    def __init__(self, client: Client, copies: AsyncGenerator[dict[str, bytes], None]) -> None:
        super().__init__(client)
        self._copies = copies
        self._step: asyncio.Future[dict[str, bytes] | None] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> dict[str, bytes]:
        with suppress(Closed):
            if (keys := self._run(self._next())) is not None:
                return keys
        raise StopIteration

    def close(self) -> None:
        with suppress(Closed):
            self._run(self._close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def _next(self) -> dict[str, bytes] | None:
        self._step = asyncio.current_task()
        try:
            return await anext(self._copies, None)
        finally:
            self._step = None

    async def _close(self) -> None:
        if self._step is not None:
            self._step.cancel()
            await asyncio.wait([self._step])
        await self._copies.aclose()
