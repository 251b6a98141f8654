"""Tells a hung member from a slow one, by the rule that all of raftkv's clients share.

A member is hung if it is silent, and another member wins a race for /readyz although the silent one
had a head start. That probe needs a quorum, so a leader that is cut off loses too.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable

from ._errors import Error
from ._http import Attempt, Http, Request
from ._tasks import Tasks

PATIENCE_MIN = 0.4
PATIENCE_MAX = 10.0
SAMPLE_AGE_MAX = 60
# Each race that the silent member wins doubles the patience of its waits, up to this time.
DOUBLED_PATIENCE_MAX = 3
HEAD_START_MAX = 1.5
PROBE_TIMEOUT = 5
PROBE_PAUSE_MIN = 0.25
PROBE_PAUSE_MAX = 5

PROBE = Request("GET", "/readyz", is_unlimited=True)


class Members:
    """What the calls of one client know about the members."""

    def __init__(self, urls: list[str], http: Http, tasks: Tasks) -> None:
        self.urls = urls
        self.current = urls[0]
        # When each member has last shown that it reaches a quorum.
        self.heard = dict.fromkeys(urls, 0.0)
        # How long each of the latest calls took, and when it ended.
        self._samples: deque[tuple[float, float]] = deque(maxlen=32)
        self._http = http
        self._tasks = tasks
        self._waits: set[Wait] = set()
        # One timer serves all waits, because nearly all of them end long before it fires.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf
        self._suspicious: set[Wait] = set()
        self._lanes: list[asyncio.Task[None]] = []

    def starting_at(self, member: str) -> list[str]:
        index = self.urls.index(member)
        return self.urls[index:] + self.urls[:index]

    def patience(self) -> float:
        """Returns how long a silence is normal. A single slow response does not count."""
        oldest = time.monotonic() - SAMPLE_AGE_MAX
        slow = sorted([took for took, ended in self._samples if took > PATIENCE_MIN / 2 and ended > oldest])
        return min(2 * slow[-2], PATIENCE_MAX) if len(slow) > 1 else PATIENCE_MIN

    def record(self, began: float) -> None:
        """Notes a call that has just ended. Overlapping calls count as one, as a stall delays them all."""
        now = time.monotonic()
        if self._samples and began < self._samples[-1][1]:
            took, ended = self._samples[-1]
            self._samples[-1] = max(took, now - began), ended
        else:
            self._samples.append((now - began, now))

    def add(self, wait: "Wait") -> None:
        if len(self.urls) > 1:
            self._waits.add(wait)
            self._check(wait)

    def remove(self, wait: "Wait") -> None:
        self._waits.discard(wait)
        self._suspicious.discard(wait)
        if not self._suspicious:
            self._end_race()

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_due = None, math.inf

    def _check_all(self) -> None:
        self.stop_timer()
        for wait in self._waits - self._suspicious:
            self._check(wait)

    def _check(self, wait: "Wait") -> None:
        due, now = max(wait.due, self.heard[wait.member]) + wait.patience, time.monotonic()
        if due > now:
            if due < self._timer_due:
                self.stop_timer()
                self._timer, self._timer_due = asyncio.get_running_loop().call_later(due - now, self._check_all), due
            return
        self._suspicious.add(wait)
        if not self._lanes and not self._tasks.is_closed:
            head_start = min(self.patience() * 0.75, HEAD_START_MAX)
            for lane, member in enumerate(self.starting_at(wait.member)):
                self._lanes.append(self._tasks.spawn(self._run_lane(wait.member, member, lane * head_start)))

    async def _run_lane(self, suspect: str, member: str, delay: float) -> None:
        began = time.monotonic()
        await asyncio.sleep(delay)
        while not await self._probe(member):
            await asyncio.sleep(min(max((time.monotonic() - began) / 4, PROBE_PAUSE_MIN), PROBE_PAUSE_MAX))
        self._end_race()
        self.heard[member] = time.monotonic()
        suspicious, self._suspicious = self._suspicious, set()
        if member != suspect:
            self.current = member
            for wait in [wait for wait in self._waits if wait.member == suspect]:
                self.remove(wait)
                wait.move(member)
        for wait in suspicious & self._waits:
            if wait.member == member:
                wait.patience = max(wait.patience, min(2 * wait.patience, DOUBLED_PATIENCE_MAX))
            self._check(wait)

    async def _probe(self, member: str) -> bool:
        began = time.monotonic()
        try:
            async with asyncio.timeout(PROBE_TIMEOUT):
                await self._http.send(Attempt(member, PROBE), {})
        except TimeoutError:
            return False
        except Error as error:
            # A proxy may hide this path.
            if error.status is None or error.status >= 500:
                return False
        self.record(began)
        return True

    def _end_race(self) -> None:
        while self._lanes:
            self._lanes.pop().cancel()


class Wait:
    """A wait for data from a member. If that member hangs, `move` is called with a healthy one."""

    def __init__(self, member: str, quiet: float, patience: float, move: Callable[[str], None]) -> None:
        self.member = member
        self.due = time.monotonic() + quiet
        self.patience = patience
        self.move = move
