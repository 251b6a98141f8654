"""Sends one attempt of a request to one member, with aiohttp."""

import asyncio
import io
import json
import re
import ssl
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple
from urllib.parse import quote

import aiohttp
from aiohttp.connector import Connection
from yarl import URL

from ._errors import Error, Unavailable
from ._time import Stopwatch

# Further requests to a member wait for a connection, until their timeout.
CONNECTIONS_MAX = 64
# A member closes a connection that is idle for 75 s.
IDLE_SECONDS = 60
CERTIFICATE_ALERT = re.compile("ALERT_.*(CERTIFICATE|_CA|DECRYPT_ERROR)")


class Request(NamedTuple):
    method: str
    target: str
    body: bytes | None = None
    # Whether the request needs an idempotency key, and can have an unknown outcome.
    is_write: bool = False
    # Whether it bypasses CONNECTIONS_MAX, because it is long or must not wait behind others.
    is_unlimited: bool = False
    # Whether the caller reads the response as it arrives.
    is_stream: bool = False
    # For how many seconds a healthy member may hold back the response.
    quiet: float = 0


def escape(text: str) -> str:
    """Encodes text for a URL. That includes its slashes, which a proxy would merge."""
    if not isinstance(text, str):
        raise TypeError(f"a key or a name must be a str, not {type(text).__name__}")
    return quote(text, safe="", errors="surrogateescape")


class Attempt:
    """One copy of a request. After `Http.send` returns, it has the `body` or the open stream."""

    def __init__(self, member: str, request: Request) -> None:
        self.member = member
        self.request = request
        self.age = Stopwatch()
        self.body = b""
        self.response: aiohttp.ClientResponse | None = None
        # Whether there has been a connection. Until then, nothing can have reached the member.
        self.is_sent = False
        self.transport: asyncio.Transport | None = None

    def json(self) -> Any:
        try:
            return json.loads(self.body.decode())
        except ValueError:
            error = Error(f"{self.member} has not responded with JSON; check that it is a raftkv member")
            error.outcome = "unknown" if self.request.is_write else "not_applied"
            raise error from None

    async def read(self) -> bytes:
        """Returns the next part of a stream, or nothing if the stream has ended or broken."""
        assert self.response is not None
        try:
            return await self.response.content.readany()
        except (aiohttp.ClientError, OSError):
            return b""

    def abort(self) -> None:
        """Closes the connection, unless it is back in the pool."""
        if self.response is not None:
            self.response.close()
        if self.transport is not None and self.transport.is_closing():
            # An orderly close would keep the socket until a hung member responds.
            self.transport.abort()
        self.transport = None


_attempt: ContextVar[Attempt] = ContextVar("attempt")


class _Connector(aiohttp.TCPConnector):
    """Tells an attempt its connection."""

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        connection = await super().connect(*args, **kwargs)
        attempt = _attempt.get()
        attempt.is_sent, attempt.transport = True, connection.transport
        return connection


class Http:
    """The connections of one client."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._sessions: dict[bool, aiohttp.ClientSession] = {}

    async def send(self, attempt: Attempt, headers: Mapping[str, str]) -> None:
        """Makes an attempt, in a task of its own. Raises an Error unless the status is 2xx."""
        request = attempt.request
        _attempt.set(attempt)
        # With `encoded`, a name such as ".." stays as it is.
        url = URL(attempt.member + request.target, encoded=True)
        # aiohttp warns about more than 1 MiB of plain bytes.
        body = io.BytesIO(request.body) if request.body and len(request.body) > 2**20 else request.body
        session = self._session(request.is_unlimited)
        try:
            attempt.response = response = await session.request(
                request.method, url, data=body, headers=headers, allow_redirects=False
            )
            if response.status >= 300 or not request.is_stream:
                attempt.body = await response.read()
        except (aiohttp.ClientError, OSError) as cause:
            attempt.abort()
            raise _error_from(cause, attempt) from cause
        except asyncio.CancelledError:
            attempt.abort()
            raise
        if response.status >= 300:
            raise _error_in(response, attempt)

    async def close(self) -> None:
        for session in self._sessions.values():
            await session.close()

    def _session(self, is_unlimited: bool) -> aiohttp.ClientSession:
        if is_unlimited not in self._sessions:
            limit = 0 if is_unlimited else CONNECTIONS_MAX
            self._sessions[is_unlimited] = aiohttp.ClientSession(
                connector=_Connector(ssl=self._tls or True, limit=0, limit_per_host=limit, keepalive_timeout=IDLE_SECONDS),
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(),
            )
        return self._sessions[is_unlimited]


def _error_from(cause: Exception, attempt: Attempt) -> Error:
    """Returns the error for a connection that has failed."""
    tls = cause.__cause__
    # In TLS 1.3, a member rejects a client certificate after the client has finished its handshake.
    if isinstance(tls, ssl.SSLError) and (not attempt.is_sent or CERTIFICATE_ALERT.search(str(getattr(tls, "reason", "")))):
        return Unavailable(f"{attempt.member}: {tls}; check the certificates", "tls")
    error = Unavailable(f"{attempt.member}: {cause}", "unavailable")
    error.outcome = "unknown" if attempt.is_sent else "not_applied"
    return error


def _error_in(response: aiohttp.ClientResponse, attempt: Attempt) -> Error:
    """Returns the error in a response, which may come from a proxy instead of a member."""
    status = response.status
    code = response.headers.get("X-Error-Code")
    if code and response.content_type == "application/problem+json":
        message = attempt.json()["detail"]
    else:
        # A member that rejects a connection before it has read the request responds in plain text.
        text = attempt.body.decode(errors="replace").strip() if code else ""
        message = f"{attempt.member}: " + (text or f"{status} {response.reason}")
    # A full store stays full, and all members have the same data.
    is_transient = status in (408, 429) or (status >= 500 and status != 507)
    error = (Unavailable if is_transient else Error)(message, code or ("unavailable" if is_transient else "rejected"), status)
    # Of a member's errors, only 504 leaves the outcome open.
    if status == 504 or (status >= 500 and not code):
        error.outcome = "unknown"
    return error
