"""Starts, measures and stops server processes for the overload test and the benchmarks.

The caller builds the command line, so the same code runs raftkv, etcd and Redis:

    port, peer_port = free_ports(2)
    command = [binary, f"--port={port}", f"--cluster=http://{HOST}:{peer_port}", "--data-dir=data"]
    with Member("member 1", port, command, Path("member.log")) as member:
        member.wait_ready()
        print(member.memory_bytes("VmRSS"))

A command may begin with a launcher, for example one that enters a cgroup. The launcher must `exec`
the server, because `Member` measures and signals the process that it has started. The measurements
need Linux. The Rust tests use `harness.rs` instead.
"""

import contextlib
import ctypes
import os
import re
import signal
import socket
import subprocess
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 120
CONNECTION_ERRORS = (OSError, HTTPException)


class Failed(Exception):
    """A test or a measurement failed. The text is one line for the operator."""


class Member:
    """A server process and its log file. A `with` block starts the process and kills it."""

    def __init__(self, name, port, command, log, environment=None):
        self.name = name
        self.port = port
        self.command = command
        self.log = log
        self.environment = environment
        self.process = None
        # The SSL context for a server with TLS, and the token for one with authentication.
        self.tls = None
        self.token = None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        """Starts or restarts the process, and appends its output to the log. It does not wait."""
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                self.command, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def stop(self, signal_number=signal.SIGKILL):
        """Signals the process if it runs, and waits until it has exited."""
        if self.process:
            self.process.send_signal(signal_number)
            self.process.wait()

    def is_running(self):
        """Returns true from `start` until `stop`, or until `has_exited` notices an exit."""
        return self.process is not None and self.process.returncode is None

    def has_exited(self):
        return self.process.poll() is not None

    def last_log_line(self):
        lines = self.log.read_text().splitlines()
        return lines[-1] if lines else "its log is empty"

    def wait_for(self, what, condition, **timing):
        """Waits like the function `wait_for`, but fails as soon as the process exits."""

        def poll():
            if self.has_exited():
                raise Failed(f"{self.name} has exited: {self.last_log_line()}")
            return condition()

        return wait_for(what, poll, **timing)

    def is_ready(self):
        return self.request("/readyz")[0] == 200

    def wait_ready(self):
        """Waits until a raftkv member serves requests."""
        self.wait_for(f"{self.name} is ready", self.is_ready)

    def request(self, path, body=None, method=None, timeout=5):
        """Returns the status and the body of a response, or raises one of `CONNECTION_ERRORS`."""
        if self.tls:
            connection = HTTPSConnection(HOST, self.port, timeout=timeout, context=self.tls)
        else:
            connection = HTTPConnection(HOST, self.port, timeout=timeout)
        with contextlib.closing(connection):
            headers = {"Authorization": self.token} if self.token else {}
            connection.request(method or ("GET" if body is None else "POST"), path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def call(self, method, path, body=None):
        """Returns the text of a response that must be successful."""
        status, content = self.request(path, body, method, TIMEOUT_SECONDS)
        if status >= 300:
            raise Failed(f"{method} {path} failed: {status} {content.decode()}")
        return content.decode()

    def metric(self, name):
        """Returns the sum of a Prometheus metric over all its labels."""
        samples = re.findall(rf"^{name}\b.* (\S+)$", self.call("GET", "/metrics"), re.MULTILINE)
        if not samples:
            raise Failed(f"{self.name} has no metric {name}")
        return sum(map(float, samples))

    def memory_bytes(self, field):
        """Returns the current memory for `VmRSS`, and the peak for `VmHWM`."""
        return memory_fields(self.process.pid)[field]

    def cpu_seconds(self):
        """Returns user and system time."""
        # /proc/PID/stat counts in steps of 10 ms, which is more than an idle member uses in a second.
        clock = ctypes.c_int()
        if error := ctypes.CDLL(None).clock_getcpuclockid(self.process.pid, ctypes.byref(clock)):
            raise Failed(f"cannot read the CPU time of {self.name}: {os.strerror(error)}")
        return time.clock_gettime(clock.value)

    def context_switches(self):
        """Returns how often the threads that exist now have left a CPU."""
        total = 0
        for status in Path(f"/proc/{self.process.pid}/task").glob("*/status"):
            with contextlib.suppress(OSError):  # The thread has just ended.
                total += sum(map(int, re.findall(r"ctxt_switches:\s+(\d+)", status.read_text())))
        return total


def memory_fields(pid):
    """Returns the sizes in /proc/PID/status as {field: bytes}. A zombie process has none."""
    status = Path(f"/proc/{pid}/status").read_text()
    sizes = re.findall(r"^(\w+):\s+(\d+) kB", status, re.MULTILINE)
    return {field: int(kib) << 10 for field, kib in sizes}


def wait_for(what, condition, seconds=TIMEOUT_SECONDS, pause=0.01):
    """Calls `condition` until it returns a true value, and returns that.

    It also retries after connection errors and incomplete responses, which are normal while a
    server starts."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(*CONNECTION_ERRORS, ValueError, KeyError):
            if result := condition():
                return result
        time.sleep(pause)
    raise Failed(f"timed out after {seconds} s: {what}")


def free_ports(count):
    """Returns distinct free ports, which the kernel selects."""
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


def free_port_block():
    """Returns the first of 100 consecutive free ports.

    They are below the ephemeral port range, so no client takes one while its member is down."""
    blocks = range(10_000, 32_000, 100)
    first = os.getpid() % len(blocks)
    for base in [*blocks[first:], *blocks[:first]]:
        with contextlib.suppress(OSError):
            for port in range(base, base + 100):
                socket.create_server((HOST, port)).close()
            return base
    raise Failed("no 100 consecutive ports are free")
