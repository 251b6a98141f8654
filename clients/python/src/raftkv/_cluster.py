"""Turns a request into attempts at the members, until one of them has a final response."""

import asyncio
import math
import secrets
import time

from ._errors import Closed, Error, Unavailable
from ._http import Attempt, Http, Request
from ._members import Members, Wait
from ._settings import Settings
from ._tasks import Tasks
from ._time import Duration, milliseconds, seconds

# The cluster remembers a write's response for 60 s, and needs the other half for its own delays.
RETRY_SECONDS_MAX = 30
ROUND_PAUSE = 0.1
# The store gives these results to all copies of a request, so they settle its outcome.
STORE_CODES = ("not_found", "compacted", "condition_failed", "locked")


class Cluster:
    """The connections and the tasks of one client."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.http = Http(settings.tls)
        # Jobs make calls, even while they clean up, so they end before the attempts and probes.
        self.jobs = Tasks()
        self.attempts = Tasks()
        self.members = Members(settings.urls, self.http, self.attempts)
        self.streams: set[Attempt] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    def check_loop(self) -> None:
        """Connections and tasks work only in the event loop that has created them."""
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if loop is not self._loop:
            raise RuntimeError(
                "this AsyncClient was first used in another event loop; create one client for each loop, "
                "such as each asyncio.run(), or use the blocking Client"
            )

    def timeout(self, timeout: Duration | None) -> float:
        return self.settings.timeout if timeout is None else seconds("timeout", timeout)

    async def call(self, request: Request, timeout: Duration | None) -> Attempt:
        """Returns the attempt that has succeeded. A write applies at most once."""
        self.check_loop()
        return await _Call(self, request, self.timeout(timeout)).run()

    async def close(self) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self.check_loop()
        await self.jobs.close()
        await self.attempts.close()
        self.members.stop_timer()
        for stream in self.streams:
            stream.abort()
        await self.http.close()


class _Call:
    """The attempts of one request. Each member has at most one, and the newest is watched."""

    def __init__(self, cluster: Cluster, request: Request, timeout: float) -> None:
        self._cluster = cluster
        self._members = cluster.members
        self._request = request
        self._timeout = timeout
        self._share = min(timeout, RETRY_SECONDS_MAX) / len(self._members.urls)
        self._began = time.monotonic()
        self._deadline = self._began + request.quiet + timeout
        self._headers = dict(cluster.settings.headers)
        if request.is_write:
            self._headers["Idempotency-Key"] = secrets.token_urlsafe(12)
        self._loop = asyncio.get_running_loop()
        self._result: asyncio.Future[Attempt] = self._loop.create_future()
        self._open: dict[str, tuple[Attempt, asyncio.Task[None]]] = {}
        # The first failed attempt that may have been applied.
        self._lost: Attempt | None = None
        self._errors: dict[str, Error] = {}
        self._failures = 0
        self._wait: Wait | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def run(self) -> Attempt:
        try:
            self._move(self._members.current)
            return await self._result
        except asyncio.CancelledError:
            if self._result.done() and not self._result.cancelled() and self._result.exception() is None:
                self._result.result().abort()
            raise
        finally:
            self._stop_watching()
            for _, task in self._open.values():
                task.cancel()
            if not self._request.quiet and not self._request.is_stream:
                self._members.record(self._began)

    def _move(self, member: str) -> None:
        """Makes `member` the one to wait for. The earlier attempts stay open, and may still win."""
        self._stop_watching()
        if self._result.done():
            return
        if self._cluster.attempts.is_closed:
            return self._fail(Closed())
        if member not in self._open:
            left = self._deadline - time.monotonic()
            # So late an attempt could only turn "not applied" into "unknown".
            if (self._failures or self._open) and left < min(0.5, self._share / 8):
                return self._move_later(math.inf, member)
            if any(attempt.age.elapsed() > RETRY_SECONDS_MAX for attempt in self._uncertain()):
                return self._move_later(math.inf, member) if self._open else self._expire()
            attempt = Attempt(member, self._request)
            headers = {**self._headers, "X-Leader-Timeout": milliseconds(max(min(self._share, left) / 2, 0.001))}
            task = self._cluster.attempts.spawn(self._send(attempt, headers))
            task.add_done_callback(self._notice_close)
            self._open[member] = attempt, task
        self._wait = Wait(member, self._request.quiet, self._members.patience(), self._leave_hung_member)
        # A connection can be dead although its member answers the probes.
        self._move_later(self._request.quiet + self._share, member)
        self._members.add(self._wait)

    def _leave_hung_member(self, healthy: str) -> None:
        # The time at the hung member says nothing about the speed of the cluster.
        self._began = time.monotonic()
        self._move(healthy)

    def _move_later(self, delay: float, member: str) -> None:
        """Sets the call's only timer: for the next member after `member`, or else for the deadline."""
        left = self._deadline - time.monotonic()
        if delay < left:
            self._timer = self._loop.call_later(delay, self._move_past, member)
        else:
            self._timer = self._loop.call_later(left, self._expire)

    def _move_past(self, member: str) -> None:
        for other in [*self._members.starting_at(member)[1:], member]:
            if other not in self._open:
                return self._move(other)
        self._move_later(math.inf, member)

    async def _send(self, attempt: Attempt, headers: dict[str, str]) -> None:
        member = attempt.member
        try:
            await self._cluster.http.send(attempt, headers)
        except Exception as error:
            del self._open[member]
            if isinstance(error, Unavailable):
                self._retry(attempt, error)
            elif isinstance(error, Error):
                if error.code in STORE_CODES:
                    self._members.current = member
                self._fail(error)
            elif not self._result.done():
                self._result.set_exception(error)
            return
        del self._open[member]
        if self._result.done():
            return attempt.abort()
        self._members.current = member
        if not self._request.is_stream:
            self._members.heard[member] = time.monotonic()
        self._result.set_result(attempt)

    def _retry(self, attempt: Attempt, error: Error) -> None:
        self._errors[attempt.member] = error
        self._failures += 1
        if error.outcome == "unknown":
            self._lost = self._lost or attempt
        count = len(self._members.urls)
        if not self._open and [each.code for each in self._errors.values()] == ["tls"] * count:
            return self._fail(Error(str(error), "tls"))
        if self._result.done() or (self._wait is not None and self._wait.member != attempt.member):
            return
        self._stop_watching()
        self._move_later(ROUND_PAUSE if self._failures % count == 0 else 0, attempt.member)

    def _uncertain(self) -> list[Attempt]:
        """Returns attempts of a write that may have been applied, or may still be."""
        if not self._request.is_write:
            return []
        sent = [attempt for attempt, _ in self._open.values() if attempt.is_sent]
        return [self._lost, *sent] if self._lost else sent

    def _notice_close(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._fail(Closed())

    def _expire(self) -> None:
        reasons = {member: str(error).removeprefix(f"{member}: ") for member, error in self._errors.items()}
        reasons = dict.fromkeys(self._open, "no response") | reasons
        details = "; ".join(f"{member}: {reason}" for member, reason in reasons.items())
        self._fail(Unavailable(f"no member has served the request within {self._timeout:g} s ({details})", "unavailable"))

    def _fail(self, error: Error) -> None:
        if self._result.done():
            return
        is_unknown = self._uncertain() and error.code not in STORE_CODES
        error.outcome = "unknown" if is_unknown else "not_applied"
        if is_unknown:
            error.args = (f"outcome unknown: {error}",)
        self._result.set_exception(error)

    def _stop_watching(self) -> None:
        if self._wait is not None:
            self._members.remove(self._wait)
        if self._timer is not None:
            self._timer.cancel()
        self._wait = self._timer = None
