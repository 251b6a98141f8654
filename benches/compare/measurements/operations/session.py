"""What a row works with: one server, a client of it, and the meter of the server's costs."""

import contextlib
import json
import re
import resource
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Optional, Union

from support.members import HOST, Failed, wait_for

from ...bench import Bench
from ...go import build_go
from ...servers import Etcd, Node
from ..redis import RaftkvRedis, Redis
from .calls import VALUE, Call, b64, grpc, key, under
from .resp import Connection

CLIENTS = 16
# etcd's limit of operations in a transaction.
BATCH_KEYS = 128
# A server is quiet if it uses less than this share of a CPU for this time.
QUIET_SHARE = 0.05
QUIET_SECONDS = 0.015


class Session:
    """One server at one size. The rows of a scenario use it in turn."""

    def __init__(self, bench: Bench, server: Union[RaftkvRedis, Etcd, Redis], size: int, directory: Path) -> None:
        self.bench, self.server, self.size, self.directory = bench, server, size, directory
        self.node: Node = server.nodes[0]
        self.address = f"{HOST}:{self.node.port}"
        self.row_number = 0
        self.costs: dict[str, float] = {}
        # The login for all calls that do not have their own.
        self.headers: dict[str, str] = {}
        self.client: Optional[subprocess.Popen[str]] = None
        # A build during a measurement would count as the CPU time of a command.
        self.client_program = build_go("clients")
        directory.mkdir(parents=True)

    def close(self) -> None:
        if self.client:
            self.client.kill()
            self.client.communicate()
            self.client = None

    def run_row(self, number: int, step: Callable[["Session"], None]) -> dict[str, float]:
        """Returns the costs that a step has measured."""
        self.row_number, self.costs = number, {}
        step(self)
        return self.costs

    @property
    def prefix(self) -> str:
        """A key prefix that only the current row uses."""
        return f"row{self.row_number}/"

    def lease(self, number: int) -> int:
        """Returns a lease ID that only the current row uses."""
        return self.row_number * 1_000_000 + number + 1

    def order(self, action: str, calls: Iterable[Call] = (), **fields: Any) -> str:
        """Passes an order to clients/calls.go, which describes the actions."""
        if not self.client:
            command = [self.client_program, "calls", self.address]
            self.client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.client.stdin and self.client.stdout
        encoded = [call._asdict() | {"headers": self.headers | call.headers} for call in calls]
        print(json.dumps({"action": action, "calls": encoded, **fields}), file=self.client.stdin, flush=True)
        answer = json.loads(self.client.stdout.readline() or '{"error": "the client has exited"}')
        if "error" in answer:
            raise Failed(answer["error"])
        return str(answer["response"])

    def send(self, calls: Iterable[Call], clients: int = 4 * CLIENTS) -> None:
        self.order("send", calls, clients=clients)

    def ask(self, call: Call) -> Any:
        return json.loads(self.order("ask", [call]))

    def open(self, calls: Iterable[Call], separate: bool = False) -> None:
        """Starts calls. In a row with an HTTP twin, gRPC calls need `separate` connections too."""
        self.order("open", calls, separate=separate)

    def receive(self, text: str, times: int) -> None:
        """Waits until the open calls have received a text that many times."""
        self.order("await", expect=text, times=times)

    def fill(self, prefix: str, count: int, value: str = VALUE, lease: int = 0) -> None:
        fields = {"value": b64(value), "lease": lease}
        puts = [{"request_put": {"key": b64(key(prefix, number)), **fields}} for number in range(count)]
        step = min(BATCH_KEYS, 1_000_000 // len(value))
        self.send((grpc("Txn", success=puts[first:first + step]) for first in range(0, count, step)), clients=4)

    def revision(self) -> int:
        return int(self.ask(grpc("Range", key=b64("any")))["header"]["revision"])

    def count(self, prefix: str) -> int:
        return int(self.ask(grpc("Range", count_only=True, **under(prefix))).get("count", 0))

    def check_count(self, prefix: str, expected: int) -> None:
        if (count := self.count(prefix)) != expected:
            raise Failed(f"{prefix} has {count} keys instead of {expected}")

    def redis(self) -> contextlib.AbstractContextManager[Connection]:
        assert not isinstance(self.server, Etcd)
        return contextlib.closing(Connection(self.server.redis_port()))

    def process_file(self, name: str) -> Path:
        assert self.node.process
        return Path(f"/proc/{self.node.process.pid}/{name}")

    def settle(self) -> None:
        """Waits until the server has done the work that follows its responses."""

        def is_quiet() -> bool:
            before = self.node.cpu_seconds()
            time.sleep(QUIET_SECONDS)
            return bool(self.node.cpu_seconds() - before < QUIET_SHARE * QUIET_SECONDS)

        wait_for(f"{self.server.name} is quiet", is_quiet, pause=0)

    def syncs(self) -> float:
        if not isinstance(self.server, Redis):
            return float(self.server.syncs(self.node))
        # Redis does not count its fsyncs, but one follows each write that does not go to a socket.
        with self.redis() as connection:
            statistics = connection.text("INFO", "stats")
            self.settle()
            counters = statistics + self.process_file("io").read_text()
        values = dict(re.findall(r"(\w+): ?(\d+)", counters))
        return int(values["syscw"]) - int(values["total_writes_processed"])

    @contextlib.contextmanager
    def timed(self, operations: int, companion: Optional[Node] = None) -> Iterator[None]:
        """Measures a block. The CPU time includes the commands that it runs, and a running `companion`."""

        def cpu_seconds() -> float:
            commands = resource.getrusage(resource.RUSAGE_CHILDREN)
            processes = [self.node, companion] if companion else [self.node]
            return float(commands.ru_utime + commands.ru_stime + sum(node.cpu_seconds() for node in processes))

        self.settle()
        syncs = self.syncs()
        # This resets the peak of the resident memory.
        self.process_file("clear_refs").write_text("5")
        cpu, begin = cpu_seconds(), time.monotonic()
        yield
        wall = time.monotonic() - begin
        self.settle()
        self.record(operations, cpu_seconds() - cpu, wall, syncs)

    def record(self, operations: int, cpu_seconds: float, wall_seconds: float, syncs_before: float) -> None:
        self.costs = {
            "operations": operations,
            "cpu": 1e6 * cpu_seconds / operations,
            "wall": 1e3 * wall_seconds / operations,
            "memory": self.node.memory_bytes("VmHWM") / 1e6,
            "syncs": self.syncs() - syncs_before,
        }

    def time(self, calls: Iterable[Call], clients: int = CLIENTS) -> None:
        """Measures calls, each of which is one operation."""
        ready = list(calls)
        with self.timed(len(ready)):
            self.send(ready, clients)
