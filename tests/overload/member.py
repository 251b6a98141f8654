"""Starts real members with users and values, and records the peak of their memory."""

import http.client
import json
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from support.members import CONNECTION_ERRORS, HOST, Failed, Member, free_ports

from .limit import MIB
from .mix import Security
from .requests import LARGE_BYTES, LARGE_VALUE

PASSWORD = "overload-password"

# Generous, because CI runs a debug build on two busy cores. It is below the 75 s after which the
# member closes an idle connection.
DEADLINE_SECONDS = 60
POLL_SECONDS = 0.02
SAMPLE_SECONDS = 0.01

# The rest of the quota is for the clients' writes.
FULL_SHARE = 0.8


@dataclass(frozen=True)
class Endpoint:
    """Where clients reach the member. `ca` is empty without TLS."""

    http_port: int
    redis_port: int
    ca: str

    def tls_context(self):
        return ssl.create_default_context(cadata=self.ca) if self.ca else None


def connect(port, tls):
    plain = socket.create_connection((HOST, port), DEADLINE_SECONDS)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return tls.wrap_socket(plain, server_hostname=HOST) if tls else plain


def connect_http(port, tls):
    """Returns an HTTP connection that never reconnects silently."""
    connection = http.client.HTTPConnection(HOST, port)
    connection.auto_open = False
    connection.sock = connect(port, tls)
    return connection


@dataclass(frozen=True)
class Setup:
    """What all seeds have in common."""

    binary: str
    new_limit: Callable
    log_directory: Path

    def log_path(self, run_name, member_id):
        return self.log_directory / f"{run_name}-{member_id}.log"


def start_members(setup, run):
    """Yields the members of a new cluster as it starts them. The first leads."""
    binary, count, directory = setup.binary, run.member_count, run.directory
    free = free_ports(3 * count)
    ports = [free[start::count] for start in range(count)]
    urls = ",".join(f"http://{HOST}:{peer_port}" for _, _, peer_port in ports)
    flags = [f"--cluster={urls}", *run.flags()]
    ca = ""
    if run.plan.security == Security.TLS:
        secret = directory / "secret"
        secret.touch(mode=0o600)
        secret.write_bytes(subprocess.check_output([binary, "secret", "new"]))
        flag = f"--secret-file={secret}"
        ca = subprocess.check_output([binary, "cert", "ca", flag], text=True)
        subprocess.check_output([binary, "cert", "user", "root", flag, f"--dir={directory}"])
        flags.append(flag)

    for member_id, (http_port, redis_port, _) in enumerate(ports, start=1):
        command = [binary, *flags, f"--id={member_id}", f"--data-dir={directory}/{member_id}"]
        command += [f"--port={http_port}", f"--listen-redis={HOST}:{redis_port}"]
        if member_id != 1:
            command.append("--last-resort")
        endpoint = Endpoint(http_port, redis_port, ca)
        root_tls = endpoint.tls_context()
        if root_tls:
            root_tls.load_cert_chain(directory / "root.crt", directory / "root.key")
        log = setup.log_path(run.name, member_id)
        log.unlink(missing_ok=True)
        limit = setup.new_limit(run.memory_bytes)
        member = LimitedMember(member_id, command, log, limit, endpoint, root_tls)
        member.start()
        yield member


class LimitedMember(Member):
    """A member under a memory limit. With TLS, its own requests use the certificate of root."""

    def __init__(self, member_id, command, log, limit, endpoint, root_tls):
        super().__init__(f"member {member_id}", endpoint.http_port, limit.wrap(command), log)
        self.id = member_id
        self.limit = limit
        self.endpoint = endpoint
        self.tls = root_tls
        self.root_token = None
        self.peak_bytes = 0
        self.socket_bytes_at_peak = 0
        self.step_peak_bytes = 0
        self.failure = None
        self.may_exit = False
        self.watchdog = None
        # A step may try to restart the member while a failed run removes it.
        self.start_lock = threading.Lock()
        self.is_removed = False

    def start(self):
        with self.start_lock:
            if self.is_removed:
                raise Failed(f"{self.name} cannot start after the end of its run")
            super().start()
            self.may_exit = False
            self.watchdog = threading.Thread(target=self.watch, daemon=True)
            self.watchdog.start()

    def watch(self):
        """Records the peak, and why the member ended."""
        try:
            while not self.has_exited():
                self.sample()
                if self.limit.NEEDS_WATCHDOG and self.peak_bytes > self.limit.size_bytes:
                    self.failure = "exceeded its memory limit, and the watchdog killed it"
                    self.process.kill()
                    return
                time.sleep(SAMPLE_SECONDS)
            if not self.may_exit:
                self.failure = f"exited with status {self.process.returncode}"
        except Exception as error:
            self.failure = f"could not be measured: {error!r}"

    def sample(self):
        ports = (self.endpoint.http_port, self.endpoint.redis_port)
        process_bytes, socket_bytes = self.limit.used_bytes(self.process.pid, ports)
        used_bytes = process_bytes + socket_bytes
        self.step_peak_bytes = max(self.step_peak_bytes, used_bytes)
        if used_bytes > self.peak_bytes:
            self.peak_bytes = used_bytes
            self.socket_bytes_at_peak = socket_bytes

    def take_step_peak_bytes(self):
        """Returns the peak since the previous call."""
        peak_bytes, self.step_peak_bytes = self.step_peak_bytes, 0
        return peak_bytes

    def check(self):
        if self.limit.has_killed():
            self.peak_bytes = max(self.peak_bytes, self.limit.size_bytes)
            raise Failed(f"{self.name} ran out of memory, and the kernel killed it")
        if self.failure:
            raise Failed(f"{self.name} {self.failure}")

    def shut_down(self, signal_number):
        """Ends the process, and keeps its limit for a restart."""
        self.may_exit = True
        self.process.send_signal(signal_number)
        self.watchdog.join(DEADLINE_SECONDS)
        self.check()
        if (status := self.process.returncode) is None:
            raise Failed(f"{self.name} did not shut down in {DEADLINE_SECONDS} s")
        if status and signal_number != signal.SIGKILL:
            raise Failed(f"{self.name} shut down with status {status}")

    def stop(self):
        with self.start_lock:
            self.is_removed = True
        # The watchdog reads /proc/PID, so it must end before the process is reaped.
        self.process.kill()
        self.watchdog.join()
        super().stop()
        self.limit.remove()

    def __str__(self):
        return (
            f"{self.name}: peak of {self.peak_bytes / MIB:.0f} MiB, "
            f"with {self.socket_bytes_at_peak / MIB:.0f} MiB in sockets"
        )

    def call(self, method, path, body=None):
        """Returns the body of a successful response. It retries while the member is unavailable."""
        if isinstance(body, dict):
            body = json.dumps(body)
        deadline = time.monotonic() + DEADLINE_SECONDS
        while time.monotonic() < deadline:
            self.check()
            try:
                status, content = self.request(path, body, method, DEADLINE_SECONDS)
                if status < 300:
                    return content.decode()
                problem = f"{status} {content.decode()}"
                if status not in (503, 504):
                    break
            except CONNECTION_ERRORS as error:
                problem = repr(error)
            time.sleep(POLL_SECONDS)
        raise Failed(f"{method} {path} failed: {problem}")

    def fill(self, is_full):
        self.call("PUT", "/v1/kv/data/small", b"small")
        # Long names make a list large even without its values.
        puts = [{"put": {"key": f"data/many/{number:0900}", "value": ""}} for number in range(128)]
        self.call("POST", "/v1/txn", {"then": puts})
        large_values = 4
        if is_full:
            large_values = int(FULL_SHARE * self.metric("raftkv_store_quota_bytes") / LARGE_BYTES)
        for number in range(large_values):
            self.call("PUT", f"/v1/kv/data/large/{number}", LARGE_VALUE)

    def add_users(self):
        """Turns authentication on, and returns the tokens of the honest and the hostile user."""
        users = ("honest", "hostile")
        self.call("POST", "/v1/roles", {"name": "app"})
        for prefix in ("data/", "honest/", "hostile/", "k"):
            permission = {"access": "readwrite", "prefix": prefix}
            self.call("POST", "/v1/roles/app/permissions", permission)
        for user in users:
            self.call("POST", "/v1/users", {"name": user, "password": PASSWORD})
            self.call("PUT", f"/v1/users/{user}/roles/app")
        # A member with a secret starts with authentication on.
        if not self.tls:
            self.call("POST", "/v1/users", {"name": "root", "password": PASSWORD})
            self.call("PUT", "/v1/users/root/roles/root")
            self.call("PUT", "/v1/auth", {"enabled": True})
        return [self.log_in(user) for user in users]

    def log_in(self, user):
        response = self.call("POST", "/v1/auth/tokens", {"user": user, "password": PASSWORD})
        return json.loads(response)["token"]
