"""The thread in which a blocking client runs its asyncio client."""

import asyncio
import os
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from ._client import AsyncClient
from ._errors import Closed, Error

T = TypeVar("T")


class LoopThread:
    """An event loop for one client, in one process."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.pid = os.getpid()
        # Unlike epoll, poll has no state in the kernel that a forked process would share.
        selector = selectors.SelectSelector() if sys.platform == "win32" else selectors.PollSelector()
        self._loop = asyncio.SelectorEventLoop(selector)
        self._stop = asyncio.Event()
        self._is_closed = False
        # Reentrant, because the garbage collector and signal handlers may call `close`.
        self._mutex = threading.RLock()
        self._thread = threading.Thread(target=self._main, name="raftkv", daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Waits for a coroutine. An exception in this thread, such as Ctrl-C, cancels it."""
        if self.pid != os.getpid():
            coroutine.close()
            raise Error("a lease, lock or follower works only in the process that has created it")
        job = _Job(coroutine)
        try:
            if not self._submit(job.start):
                coroutine.close()
                raise Closed()
            job.running.acquire()
        except BaseException:
            self._submit(job.cancel)
            raise
        if job.error is not None:
            raise job.error
        return job.result

    def close(self) -> None:
        if self.pid != os.getpid():
            return
        with self._mutex:
            if not self._is_closed:
                self._is_closed = True
                self._loop.call_soon_threadsafe(self._stop.set)
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _submit(self, callback: Callable[[], None]) -> bool:
        with self._mutex:
            if not self._is_closed:
                self._loop.call_soon_threadsafe(callback)
            return not self._is_closed

    def _main(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        await self._stop.wait()
        await self.client.close()
        # Each interrupted call reports its own outcome, which a cancellation would lose.
        if calls := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(calls, timeout=1)


class _Job(Generic[T]):
    """One call. It needs much less CPU time than asyncio.run_coroutine_threadsafe."""

    result: T
    error: BaseException | None = None
    _task: asyncio.Task[T] | None = None

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self.running = threading.Lock()
        self.running.acquire()

    def start(self) -> None:
        self._task = asyncio.create_task(self._coroutine)
        self._task.add_done_callback(self._finish)

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _finish(self, task: asyncio.Task[T]) -> None:
        self.error = Closed() if task.cancelled() else task.exception()
        if self.error is None:
            self.result = task.result()
        self.running.release()
