"""The background tasks of a client."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from ._errors import Closed

T = TypeVar("T")


class Tasks:
    """Tasks that end with their client."""

    def __init__(self) -> None:
        self.is_closed = False
        self._running: set[asyncio.Task[Any]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        if self.is_closed:
            coroutine.close()
            raise Closed()
        task = asyncio.get_running_loop().create_task(coroutine)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def close(self) -> None:
        """Cancels the tasks, and waits until they have cleaned up."""
        if not self.is_closed:
            self.is_closed = True
            for task in self._running:
                task.cancel()
        if self._running:
            await asyncio.wait(self._running)
