"""A raftkv client in one file, which needs only Python 3.9. docs/recipes.md shows how to use it.

It reads the same variables as the `raftkv` command: RAFTKV_ENDPOINTS, RAFTKV_CACERT, and for a
login RAFTKV_USER with RAFTKV_PASSWORD or RAFTKV_PASSWORD_FILE, RAFTKV_TOKEN, or RAFTKV_CERT with
RAFTKV_KEY.

Keys are strings, and values are bytes. As in file names, a byte of a key that is not valid UTF-8
becomes a lone surrogate, so every key that you read can be written again.
"""

from __future__ import annotations

import base64
import json
import logging
import math
import os
import re
import ssl
import threading
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import Any
from urllib.parse import quote, urlencode

# The cluster remembers a write's response for 60 s, and needs the other half for its own delays.
RETRY_SECONDS = 30
# A member reports the outcome of a write within 5 s.
TIMEOUT_SECONDS = 6
# An idle watch gets an event every 10 s.
SILENCE_SECONDS = 15

log = logging.getLogger("raftkv")


class Error(Exception):
    """A failed request. Its `outcome` is "not_applied", or "unknown" if a write may take effect."""

    def __init__(self, detail: str, status: int | None = None, outcome: str = "not_applied"):
        super().__init__(detail)
        self.status = status
        self.outcome = outcome


class Unavailable(Error):
    """No member has served the request, but a later one may succeed."""


class Client:
    """Sends requests to one member until that fails, and then to the next. Threads may share it."""

    def __init__(self, settings: Mapping[str, str] = os.environ):
        check(settings)
        self.tls = ssl.create_default_context(cafile=settings.get("RAFTKV_CACERT"))
        if "RAFTKV_CERT" in settings:
            self.tls.load_cert_chain(settings["RAFTKV_CERT"], settings.get("RAFTKV_KEY"))
        # A member that is cut off from the others gives up after this time.
        self.headers = {"X-Leader-Timeout": "1s"}
        if "RAFTKV_USER" in settings:
            login = f"{settings['RAFTKV_USER']}:{password_in(settings)}"
            self.headers["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()
        elif "RAFTKV_TOKEN" in settings:
            self.headers["Authorization"] = "Bearer " + settings["RAFTKV_TOKEN"]
        has_certificates = "RAFTKV_CACERT" in settings or "RAFTKV_CERT" in settings
        has_login = "Authorization" in self.headers
        endpoints = (settings.get("RAFTKV_ENDPOINTS") or "127.0.0.1").replace(",", " ").split()
        self.members = [url_of(each.rstrip("/"), has_certificates, has_login) for each in endpoints]
        self.current = 0

    def get(self, key: str) -> bytes | None:
        """Returns the value of a key, or None if it is missing."""
        found = self.request("GET", "kv", {"key": key})["kvs"]
        return value_of(found[0]) if found else None

    def put(self, key: str, value: bytes | str, **options: object) -> None:
        """Writes a key. The options are those of the HTTP API, such as ttl="30s"."""
        body = value.encode() if isinstance(value, str) else memoryview(value).tobytes()
        self.request("PUT", "kv/" + key, {name: each for name, each in options.items() if each is not None}, body)

    def delete(self, key: str) -> None:
        """Deletes a key, if it exists."""
        self.request("DELETE", "kv", {"key": key})

    def txn(self, transaction: Mapping[str, Any], **limits: float) -> Any:
        """Runs a transaction, and returns its response. The limits are those of `request`."""
        return self.request("POST", "txn", {}, json.dumps(transaction).encode(), **limits)

    def request(
        self,
        method: str,
        path: str,
        query: Mapping[str, object],
        body: bytes | None = None,
        timeout: float = TIMEOUT_SECONDS,
        retry_seconds: float = RETRY_SECONDS,
    ) -> Any:
        """Sends a request to /v1/PATH, and returns the JSON response. A write applies at most once."""
        headers = {} if method == "GET" else {"Idempotency-Key": str(uuid.uuid4())}
        outcome = "not_applied"
        for member in self._failover(retry_seconds):
            try:
                with self._send(member, method, path, query, body, headers, timeout) as response:
                    return json.loads(response.read() or "null")
            except Error as error:
                # A rejected attempt says nothing about an earlier one.
                if error.outcome == "unknown" and method != "GET":
                    outcome = "unknown"
                error.outcome, failure = outcome, error
                if not isinstance(error, Unavailable):
                    break
        raise failure

    def follow(self, prefix: str) -> Iterator[dict[str, bytes]]:
        """Yields all keys with this prefix, and again after each transaction that changes them."""
        keys: dict[str, bytes] = {}
        query = {"prefix": prefix, "initial": "true"}
        has_changed = False
        for member in self._failover(math.inf):
            try:
                for event, event_id, data in self._events(member, query):
                    if event_id:
                        query["last_event_id"] = event_id
                    if event == "reset":
                        keys.clear()
                    elif event == "put":
                        keys[key_of(data)] = value_of(data)
                    elif event == "delete":
                        del keys[key_of(data)]
                    elif event == "progress" and has_changed:
                        yield dict(keys)
                    if event != "error":
                        has_changed = event != "progress"
            except Unavailable:
                continue

    def _events(self, member: str, query: Mapping[str, str]) -> Iterator[tuple[str, str, Any]]:
        """Yields the name, the ID and the data of a watch's events."""
        with self._send(member, "GET", "watch", query, None, {}, SILENCE_SECONDS) as response:
            fields: dict[bytes, bytes] = {}
            for line in response:
                if line != b"\n":
                    name, _, text = line.rstrip(b"\n").partition(b": ")
                    fields[name] = text
                elif b"data" in fields:
                    yield fields[b"event"].decode(), fields.get(b"id", b"").decode(), json.loads(fields[b"data"])
                    fields = {}

    def _failover(self, seconds: float) -> Iterator[str]:
        """Yields the current member, and the next one after each failure, until the time is up."""
        deadline = time.monotonic() + seconds
        while True:
            index = self.current
            yield self.members[index]
            self.current = (index + 1) % len(self.members)
            time.sleep(0.1)
            if time.monotonic() >= deadline:
                return

    @contextmanager
    def _send(
        self,
        member: str,
        method: str,
        path: str,
        query: Mapping[str, object],
        body: bytes | None,
        headers: Mapping[str, str],
        timeout: float,
    ) -> Iterator[HTTPResponse]:
        """Makes one attempt. Any failure, also while the caller reads the response, is an Error."""
        scheme, _, address = member.partition("://")
        if scheme == "https":
            connection: HTTPConnection = HTTPSConnection(address, timeout=timeout, context=self.tls)
        else:
            connection = HTTPConnection(address, timeout=timeout)
        target = f"/v1/{quote(path, errors='surrogateescape')}?{urlencode(query, errors='surrogateescape')}"
        outcome = "not_applied"
        try:
            with closing(connection):
                connection.connect()
                outcome = "unknown"
                connection.request(method, target, body, {**self.headers, **headers})
                response = connection.getresponse()
                if response.status >= 300:
                    raise error_of(response)
                yield response
        except ssl.SSLCertVerificationError as error:
            raise Error(f"{member}: {error.verify_message}; check RAFTKV_CACERT") from error
        except (OSError, HTTPException) as error:
            log.warning("%s: %s", member, error)
            raise Unavailable(f"{member}: {error}", outcome=outcome) from error


class Lease:
    """A lease that a background thread renews until it is revoked or lost."""

    def __init__(self, client: Client, ttl_seconds: float):
        self.client = client
        # This leaves time to try several members before the lease expires.
        self.period = ttl_seconds / 5
        self.ended = threading.Event()
        self.id: int = self._extend("leases", {"ttl": f"{ttl_seconds:.3f}s"}, RETRY_SECONDS)["lease"]
        threading.Thread(target=self._keep_alive, daemon=True).start()

    def is_valid(self) -> bool:
        """Returns whether the lease cannot have expired yet, even if no member responds."""
        return not self.ended.is_set() and time.monotonic() < self.deadline

    def lock(self, name: str, value: str = "") -> Any:
        """Waits for a lock, and returns its `key` and `token`. Returns None if the lease ends first."""
        query = {"lease": self.id, "value": value, "wait": f"{self.period / 2:.3f}s"}
        while self.is_valid():
            try:
                lock = self.client.request("POST", f"locks/{name}", query, timeout=self.period, retry_seconds=0)
                return lock if self.is_valid() else None
            except Error as error:
                # After a 409, the lease keeps its place in the queue.
                if error.status == 404:
                    self.ended.set()
                elif error.status != 409 and not isinstance(error, Unavailable):
                    raise
        return None

    def revoke(self, retry_seconds: float = RETRY_SECONDS) -> None:
        """Ends the lease, which deletes its keys and releases its locks."""
        self.ended.set()
        try:
            self.client.request("DELETE", f"leases/{self.id}", {}, timeout=self.period, retry_seconds=retry_seconds)
        except Error as error:
            if error.status != 404:
                raise

    def _extend(self, path: str, query: Mapping[str, str], retry_seconds: float) -> Any:
        """Sends a grant or a renewal."""
        # The cluster starts its countdown before the response arrives, so ours must start earlier.
        sent_at = time.monotonic()
        lease = self.client.request("POST", path, query, timeout=self.period, retry_seconds=retry_seconds)
        self.deadline: float = sent_at + lease["ttl_ms"] / 1000
        return lease

    def _keep_alive(self) -> None:
        while self.is_valid():
            try:
                self._extend(f"leases/{self.id}", {}, 0)
                self.ended.wait(self.period)
            except Unavailable:
                continue
            except Error as error:
                if not self.ended.is_set():
                    log.warning("lost lease %d: %s", self.id, error)
                self.ended.set()


def check(settings: Mapping[str, str]) -> None:
    """Rejects an empty variable, and names a missing file, which the ssl module does not."""
    files = ("RAFTKV_CACERT", "RAFTKV_CERT", "RAFTKV_KEY", "RAFTKV_PASSWORD_FILE")
    for name in (*files, "RAFTKV_USER", "RAFTKV_PASSWORD", "RAFTKV_TOKEN"):
        if settings.get(name) == "":
            raise Error(f"{name} is empty; give it a value, or remove it")
        if name in files and name in settings and not os.path.exists(settings[name]):
            raise Error(f"{name}: {settings[name]} does not exist")


def password_in(settings: Mapping[str, str]) -> str:
    """Returns the first line of the password file, or else the password variable."""
    if "RAFTKV_PASSWORD_FILE" in settings:
        with open(settings["RAFTKV_PASSWORD_FILE"], encoding="utf-8-sig") as file:
            return file.readline().rstrip("\n")
    if "RAFTKV_PASSWORD" not in settings:
        raise Error("RAFTKV_USER needs RAFTKV_PASSWORD or RAFTKV_PASSWORD_FILE")
    return settings["RAFTKV_PASSWORD"]


def url_of(endpoint: str, has_certificates: bool, has_login: bool) -> str:
    """Completes an endpoint such as "kv1". A login that leaves this machine turns TLS on."""
    if "://" in endpoint:
        return endpoint
    address = endpoint if re.search(r":\d+$", endpoint) else f"{endpoint}:9121"
    is_local = address.startswith(("127.0.0.1:", "localhost:", "[::1]:"))
    return ("https://" if has_certificates or (has_login and not is_local) else "http://") + address


def key_of(entry: Mapping[str, Any]) -> str:
    """Returns the key of an entry in a response."""
    if "key_base64" in entry:
        return base64.b64decode(entry["key_base64"]).decode(errors="surrogateescape")
    return str(entry["key"])


def value_of(entry: Mapping[str, Any]) -> bytes:
    """Returns the value of an entry in a response."""
    if "value_base64" in entry:
        return base64.b64decode(entry["value_base64"])
    return str(entry["value"]).encode()


def error_of(response: HTTPResponse) -> Error:
    """Returns the error in a response, which may come from a proxy instead of a member."""
    status, text = response.status, response.read().decode(errors="replace").strip()
    problem = json.loads(text) if response.headers.get_content_type() == "application/problem+json" else {}
    kind = Unavailable if status in (408, 429, 502, 503, 504) else Error
    outcome = problem.get("outcome", "unknown" if status >= 500 else "not_applied")
    return kind(problem.get("detail", text), status, outcome)
