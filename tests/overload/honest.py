"""The honest user, which writes values, reads them back, and times its requests."""

import contextlib
import json
import os
import threading
import time
from enum import Enum

from support.members import CONNECTION_ERRORS, Failed

from .member import DEADLINE_SECONDS, PASSWORD, connect, connect_http
from .requests import LARGE_BYTES, redis_command

PAUSE_SECONDS = 0.1


class Kind(Enum):
    SMALL = "small"
    LARGE = "large"
    NEW = "new connection"


class Unavailable(Exception):
    """The member was too busy to finish a request within its request timeout."""


class Compacted(Failed):
    """The history no longer has the requested revision."""


HTTP_ERRORS = {410: Compacted, 503: Unavailable, 504: Unavailable}


def redis_error(request, reply):
    error = Unavailable if reply.startswith((b"-TRYAGAIN", b"-UNKNOWN")) else Failed
    return error(f"{request} returned {bytes(reply)}")


class Http:
    NAME = "HTTP"

    def __init__(self, endpoint, token, tls=None):
        self.connection = connect_http(endpoint.http_port, tls or endpoint.tls_context())
        self.headers = {"authorization": f"Bearer {token}"} if token else {}

    def request(self, method, path, body=None, **headers):
        self.connection.request(method, path, body, {**self.headers, **headers})
        response = self.connection.getresponse()
        if response.status >= 300:
            error = HTTP_ERRORS.get(response.status, Failed)
            raise error(f"{method} {path} returned {response.status} {response.read()}")
        return response

    def put(self, key, value):
        self.request("PUT", f"/v1/kv/{key}", value).read()

    def get(self, key):
        return self.request("GET", f"/v1/kv/{key}").read()

    def close(self):
        self.connection.close()


class Watch:
    """Writes through one HTTP connection, and gets the values from a watch on another."""

    NAME = "watch"

    def __init__(self, endpoint, token, prefix=f"honest/{NAME}/"):
        self.writer = Http(endpoint, token)
        self.watcher = Http(endpoint, token)
        self.events = self.watcher.request("GET", f"/v1/watch?prefix={prefix}")
        self.last_value = None

    def put(self, key, value):
        self.writer.put(key, value)

    def get(self, key):
        for line in self.events:
            event = json.loads(line.removeprefix(b"data:")) if line.startswith(b"data:") else {}
            if "code" in event:
                raise Failed(f"the member canceled the watch: {event}")
            # A retried put may have been applied twice.
            if event.get("key") == key and event["value"] != self.last_value:
                self.last_value = event["value"]
                return self.last_value.encode()
        raise ConnectionError("the member ended the watch")

    def close(self):
        self.writer.close()
        self.watcher.close()


class Redis:
    NAME = "Redis"

    def __init__(self, endpoint, token):
        self.socket = connect(endpoint.redis_port, endpoint.tls_context())
        self.replies = self.socket.makefile("rb")
        if token:
            self.request(b"AUTH", b"honest", PASSWORD.encode())

    def request(self, *words):
        return self.pipeline([words])[0]

    def pipeline(self, commands):
        """Returns the replies. It reads them all before it raises an error, to allow a retry."""
        self.socket.sendall(b"".join(redis_command(*words) for words in commands))
        replies = [self.read_reply(words[0]) for words in commands]
        for kind in (Failed, Unavailable):
            for reply in replies:
                if isinstance(reply, kind):
                    raise reply
        return replies

    def read_reply(self, command):
        line = self.replies.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the member closed the connection")
        if line in (b"+OK\r\n", b"$-1\r\n"):
            return None
        if line.startswith(b":"):
            return int(line[1:])
        if not line.startswith(b"$"):
            return redis_error(command.decode(), line)
        value = self.replies.read(int(line[1:]))
        if self.replies.read(2) != b"\r\n":
            raise ConnectionError("the member closed the connection within a reply")
        return value

    def put(self, key, value):
        self.request(b"SET", key.encode(), value)

    def put_all(self, keys, value):
        """Sends an MSET for keys of one length. It encodes millions of keys per second."""
        before, after = b"$%d\r\n" % len(keys[0]), b"\r\n$%d\r\n%s\r\n" % (len(value), value)
        head = b"*%d\r\n$4\r\nMSET\r\n" % (1 + 2 * len(keys))
        self.socket.sendall(b"".join([head, before, (after + before).join(keys), after]))
        if error := self.read_reply(b"MSET"):
            raise error

    def get(self, key):
        return self.request(b"GET", key.encode())

    def close(self):
        self.replies.close()
        self.socket.close()


class Client(threading.Thread):
    """Runs rounds of one put and one get. `protocol` is one of the classes above."""

    def __init__(self, protocol, kind, endpoint, token, may_reconnect):
        super().__init__(name=f"honest client ({protocol.NAME}, {kind.value})", daemon=True)
        self.kind = kind
        self.key = f"honest/{protocol.NAME}/{kind.name}"
        self.connect = lambda: protocol(endpoint, token)
        self.connection = None
        self.may_reconnect = may_reconnect
        self.stopping = threading.Event()
        self.round_lock = threading.Lock()
        self.rounds = 0
        self.retries = 0
        self.slowest_seconds = 0
        self.error = None

    def run(self):
        try:
            while not self.stopping.is_set():
                with self.round_lock:
                    self.run_round()
                self.rounds += 1
                self.stopping.wait(PAUSE_SECONDS)
        except Exception as error:
            self.error = error
        finally:
            self.disconnect()

    def check(self):
        if self.error:
            reason = self.error if isinstance(self.error, Failed) else repr(self.error)
            raise Failed(f"{self.name}: {reason}")

    @contextlib.contextmanager
    def disconnected(self):
        """Pauses the client between two rounds, so that its member can restart."""
        with self.round_lock:
            self.disconnect()
            yield

    def run_round(self):
        size_bytes = LARGE_BYTES if self.kind == Kind.LARGE else 100
        value = os.urandom(size_bytes // 2).hex().encode()
        self.complete(lambda: self.connection.put(self.key, value))
        found = self.complete(lambda: self.connection.get(self.key))
        if found != value:
            raise Failed(f"wrote {value!r:.40}, but read {found!r:.40}")
        if self.kind == Kind.NEW:
            self.disconnect()

    def complete(self, request):
        """Returns a request's result. Its time includes all retries."""
        began = time.monotonic()
        while True:
            try:
                self.connection = self.connection or self.connect()
                return request()
            except (Unavailable, TimeoutError) as error:
                problem = error
            except CONNECTION_ERRORS as error:
                if not self.may_reconnect:
                    raise Failed(f"lost its connection: {error!r}") from error
                self.disconnect()
                problem = error
            finally:
                seconds = time.monotonic() - began
                self.slowest_seconds = max(self.slowest_seconds, seconds)
            if seconds >= DEADLINE_SECONDS or self.stopping.wait(PAUSE_SECONDS):
                raise Failed(f"a request did not finish in {seconds:.0f} s: {problem!r}")
            self.retries += 1

    def disconnect(self):
        if self.connection:
            self.connection.close()
        self.connection = None
