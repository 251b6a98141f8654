"""Measures the longest stall that an application sees when a machine goes silent."""

import contextlib
import itertools
import json
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from support.members import Failed

from .. import pages
from ..bench import Bench, collect
from ..go import build_go
from ..servers import Cluster, Etcd

# Writes one key, and returns whether that succeeded.
Write = Callable[[], bool]
Results = dict[str, dict[str, list[float]]]

ROLES = ("follower", "leader")
PAUSE_SECONDS = 0.05
WARM_UP_SECONDS = 2
# Long enough for gRPC's shortest keepalive interval, which is 10 s.
FAULT_SECONDS = 15


def stalls(bench: Bench) -> tuple[str, Results]:
    """All clients of a system write side by side, and the member that they list first freezes."""
    results: Results = {}
    for pair, role, system in itertools.product(range(bench.pairs), ROLES, bench.systems):
        print(f"pair {pair + 1}: {system.name}, the {role} freezes", flush=True)
        cluster = bench.start(system, 3)
        for client, figures in freeze(cluster, role, bench.programs[system.program]).items():
            collect(results, f"{system.name}, {client}", figures, role)
        bench.stop()
    return table(results), results


def table(results: Results) -> str:
    def cells(figures: dict[str, list[float]], role: str) -> list[str]:
        stall, failed = (statistics.median(figures[f"{role}-{name}"]) for name in ("stall", "failed"))
        return [pages.number(stall, digits=2), f"{failed:.0f}"]

    head = ["Store and client", "Frozen follower: stall, s", "Failed writes", "Frozen leader: stall, s", "Failed writes"]
    rows = [[client, *cells(figures, "follower"), *cells(figures, "leader")] for client, figures in results.items()]
    return str(pages.table(head, rows))


def freeze(cluster: Cluster, role: str, program: str) -> dict[str, dict[str, float]]:
    """Returns the figures of each client."""
    leader = cluster.leader()
    nodes = sorted(cluster.nodes, key=lambda node: (node is leader) != (role == "leader"))
    endpoints = [f"http://127.0.0.1:{node.port}" for node in nodes]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        if isinstance(cluster, Etcd):
            drivers = {
                "Go with its defaults": [build_go("clients"), "drive"],
                "Go, tuned": [build_go("clients"), "drive", "tuned"],
            }
            clients: dict[str, Write] = {}
        else:
            drivers = {
                "Python": [sys.executable, "clients/python/tests/driver.py", "blocking"],
                "Python with asyncio": [sys.executable, "clients/python/tests/driver.py", "asyncio"],
                "JavaScript": ["node", "clients/javascript/tests/driver.js"],
            }
            put = [program, "put", "key", "v", "--endpoints", ",".join(endpoints)]
            clients = {"the command": lambda: subprocess.run(put, capture_output=True, check=False).returncode == 0}
        clients |= {name: stack.enter_context(drive(command, endpoints)) for name, command in drivers.items()}
        runs = {name: pool.submit(keep_writing, write) for name, write in clients.items()}
        time.sleep(WARM_UP_SECONDS)
        nodes[0].process.send_signal(signal.SIGSTOP)
        return {name: run.result() for name, run in runs.items()}


def keep_writing(write: Write) -> dict[str, float]:
    """Returns the longest time without a successful write, and the number of failed writes."""
    successes, failed = [time.monotonic()], 0
    while time.monotonic() < successes[0] + WARM_UP_SECONDS + FAULT_SECONDS:
        if write():
            successes.append(time.monotonic())
        else:
            failed += 1
        time.sleep(PAUSE_SECONDS)
    gaps = [later - earlier for earlier, later in itertools.pairwise([*successes, time.monotonic()])]
    return {"stall": max(gaps), "failed": failed}


@contextlib.contextmanager
def drive(command: list[str], endpoints: list[str]) -> Iterator[Write]:
    """Starts a driver of the clients' stories, which takes one JSON request per line."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def succeeds(request: dict[str, object]) -> bool:
            assert process.stdout
            print(json.dumps(request), file=process.stdin, flush=True)
            if not (reply := process.stdout.readline()):
                raise Failed(f"{' '.join(command)} has exited")
            return "ok" in json.loads(reply)

        def write() -> bool:
            return succeeds({"op": "put", "key": "key", "value": "76"})

        try:
            if not (succeeds({"op": "connect", "endpoints": endpoints}) and write()):
                raise Failed(f"{' '.join(command)} cannot write to a healthy cluster")
            yield write
        finally:
            process.kill()
