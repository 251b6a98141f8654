"""The rows of `files`: the time of `raftkv import --files`, and the time until `raftkv watch --files`
has a change in its directory."""

import os
import shutil
import subprocess
import time
from http.client import HTTPConnection
from pathlib import Path

from support.members import HOST, Failed, wait_for

from .. import pages
from ..bench import Bench, collect
from ..servers import HOME, Cluster, Raftkv

Results = dict[str, dict[str, list[float]]]

FILES = 1000
FILES_PER_DIRECTORY = 50
SMALL_BYTES = 1000
LARGE_BYTES = 100_000
POLL_SECONDS = 0.001
METRICS = [
    (f"push of {FILES:,} changed files of 1 kB", "push", "ms"),
    (f"change of one file among {FILES:,} of 1 kB", f"change-{SMALL_BYTES}", "ms"),
    (f"change of one file among {FILES:,} of 100 kB", f"change-{LARGE_BYTES}", "ms"),
]


def push_and_watch(bench: Bench) -> tuple[str, Results]:
    """The time of a push to three members, and of a change on its way to a directory."""
    cluster = bench.start(Raftkv, 3)
    home = HOME / "files"
    endpoints = ",".join(f"{HOST}:{node.port}" for node in cluster.nodes)
    raftkv = [bench.programs["raftkv"], "--endpoints", endpoints]
    push = [*raftkv, "import", "--files", str(home / "tree"), "--prefix", "web/", "--delete", "--yes"]
    results: Results = {}
    shutil.rmtree(home, ignore_errors=True)
    try:
        for _ in range(bench.trials):
            write_tree(home / "tree", SMALL_BYTES)
            start = time.monotonic()
            run_quietly(push)
            collect(results, cluster.name, {"push": 1000 * (time.monotonic() - start)})
        for size_bytes in (SMALL_BYTES, LARGE_BYTES):
            write_tree(home / "tree", size_bytes)
            run_quietly([*push, "--allow-non-atomic"])
            cluster.wait_idle()
            for millis in time_changes(cluster, raftkv, home / f"copy-{size_bytes}", bench.trials):
                collect(results, cluster.name, {f"change-{size_bytes}": millis})
    finally:
        shutil.rmtree(home, ignore_errors=True)
    text = f"\nThree members; trials: {bench.trials}. A change is timed from before its write is sent.\n\n"
    return text + pages.compare(METRICS, results), results


def write_tree(root: Path, size_bytes: int) -> None:
    for number in range(FILES):
        path = root / str(number // FILES_PER_DIRECTORY) / f"{number}.conf"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(os.urandom(size_bytes // 2).hex())


def run_quietly(command: list[str]) -> None:
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode != 0:
        raise Failed(f"{' '.join(command)}: {done.stderr.strip()}")


def time_changes(cluster: Cluster, raftkv: list[str], directory: Path, trials: int) -> list[float]:
    """Returns the milliseconds from each write of a key until a watcher's directory has the value."""
    watcher = subprocess.Popen([*raftkv, "watch", "web/", "--prefix", "--files", directory], stderr=subprocess.DEVNULL)
    connection = HTTPConnection(HOST, cluster.leader().port)
    file = directory / "0/0.conf"
    times = []
    try:
        wait_for("the first copy", file.exists)
        for trial in range(trials):
            value = f"trial {trial}"
            start = time.monotonic()
            connection.request("PUT", "/web/0/0.conf", value)
            connection.getresponse().read()
            wait_for("the change", lambda value=value: file.read_text() == value, pause=POLL_SECONDS)
            times.append(1000 * (time.monotonic() - start))
    finally:
        watcher.terminate()
        watcher.wait()
    return times
