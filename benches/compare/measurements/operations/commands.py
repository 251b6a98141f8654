"""The rows of the `raftkv` command, beside etcdctl and etcdutl."""

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from support.members import Failed, wait_for

from ...go import build_go
from ...servers import Node
from .calls import VALUE, grpc, key, put, under, watch
from .keys import STORED, fill_row, fill_store, has_keys
from .session import Session
from .table import Row, Scenario, Step, nothing

REPEATS = 5
FILES_PER_DIRECTORY = 50
ALL = -1


def command_line(s: Session, line: str) -> list[str]:
    """Fills in a command line that starts with the name of its program."""
    fields = {"prefix": s.prefix, "path": row_path(s), "stored": STORED, "key": key(STORED, 0)}
    program, *words = (word.format(**fields) for word in line.split())
    path = s.bench.programs[s.server.program] if program == "raftkv" else build_go("etcd", program)
    is_offline = program == "etcdutl" or words[0] in ("inspect", "restore")
    return [path, *([] if is_offline else ["--endpoints", s.address]), *words]


def run(command: Sequence[str], expect: str = "", times: int = 1) -> str:
    done = subprocess.run(command, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    output = done.stdout + done.stderr
    if done.returncode != 0 or output.count(expect) < times:
        raise Failed(f"{' '.join(command)}: expected {expect!r} {times} times, got exit code {done.returncode}: {output[-300:]}")
    return done.stdout


def command(line: str, expect: str = "", times: int = 1, *, repeats: int = 1, before: Step = nothing,
            after: Step = nothing) -> Step:
    """Measures a command. Its output must contain `expect`, with `times=ALL` once for each key."""

    def step(s: Session) -> None:
        before(s)
        words = command_line(s, line.replace("{revision}", str(s.revision())).replace("{previous}", str(s.revision() - 1)))
        with s.timed(repeats):
            for _ in range(repeats):
                run(words, expect, s.size if times == ALL else times)
        after(s)

    return step


def quick(line: str, expect: str = "") -> Step:
    return command(line, expect, repeats=REPEATS)


def untimed(line: str) -> Step:
    def step(s: Session) -> None:
        run(command_line(s, line))

    return step


def has_all_keys(s: Session) -> None:
    s.check_count(s.prefix, s.size)


def has_no_history(s: Session) -> None:
    """Checks that a watch of the first revision is canceled."""
    s.open([watch([under(STORED) | {"start_revision": 2}])])
    s.receive("compact_revision", 1)


def fill_and_delete(s: Session) -> None:
    fill_row(s)
    s.send([grpc("DeleteRange", **under(s.prefix))])


def row_path(s: Session) -> Path:
    return s.directory / s.prefix.rstrip("/")


def write_export(s: Session) -> None:
    lines = [json.dumps({"key": key(s.prefix, number), "value": VALUE}) + "\n" for number in range(s.size)]
    row_path(s).write_text("".join(lines))


def has_all_bytes(s: Session) -> None:
    if row_path(s).with_suffix(".backup").stat().st_size < s.size * len(VALUE):
        raise Failed(f"the backup is too small for {s.size} keys")


def erase_in_etcd(s: Session) -> None:
    commands = [command_line(s, line) for line in (f"etcdctl compact --physical {s.revision()}", "etcdctl defrag")]
    with s.timed(1):
        for words in commands:
            run(words)


def file_name(number: int) -> str:
    return f"{number // FILES_PER_DIRECTORY}/{number}.conf"


def write_tree(s: Session) -> None:
    for number in range(s.size):
        path = row_path(s) / file_name(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(os.urandom(500).hex())


def put_files(s: Session) -> None:
    s.send(put(s.prefix + file_name(number), os.urandom(500).hex()) for number in range(s.size))


def has_all_files(s: Session) -> None:
    if (count := len(list(row_path(s).glob("*/*.conf")))) != s.size:
        raise Failed(f"{row_path(s)} has {count} files instead of {s.size}")


def change_times(s: Session) -> list[int]:
    """Returns a time for each file but the first. Any write, rename or new link changes it."""
    return [(row_path(s) / file_name(number)).stat().st_ctime_ns for number in range(1, s.size)]


def watch_files(s: Session) -> None:
    """Measures from a put until the directory of `watch --files` has the value, and checks that no other file changes."""
    put_files(s)
    file = row_path(s) / file_name(0)
    line = command_line(s, "raftkv watch {prefix} --prefix --files {path} -- touch {path}.ready")
    with Node(f"{s.directory.parent.name}/watcher", None, line) as watcher:
        watcher.wait_for("the first update", Path(f"{row_path(s)}.ready").exists)
        before = change_times(s)
        with s.timed(REPEATS, companion=watcher):
            for number in range(REPEATS):
                value = f"change {number}"
                s.send([put(s.prefix + file_name(0), value)])
                wait_for("the change", lambda value=value: file.read_text() == value, pause=0.001)
    if change_times(s) != before:
        raise Failed("the watcher has written a file whose key has not changed")


BACKUP, SNAPSHOT = "raftkv backup {path}.backup", "etcdctl snapshot save {path}.backup"
TXN = '{{"then":[{{"put":{{"key":"{prefix}","value":"v"}}}}]}}'
READS = [
    Row("command get", quick("raftkv get {key}", VALUE), quick("etcdctl get {key}", VALUE)),
    Row("command status", quick("raftkv status", "healthy"), quick("etcdctl endpoint status", "true")),
    Row("command member list", quick("raftkv member list", "127.0.0.1"), quick("etcdctl member list", "started")),
    Row("command list", command("raftkv list {stored}", VALUE, ALL), command("etcdctl get --prefix {stored}", VALUE, ALL)),
    Row("command list -o json", command("raftkv list {stored} -o json", VALUE, ALL),
        command("etcdctl get --prefix {stored} -w json", '"key"', ALL)),
    Row("command list --limit 1", quick("raftkv list {stored} --limit 1", VALUE),
        quick("etcdctl get --prefix {stored} --limit 1", VALUE)),
    Row("command export", command("raftkv export {stored} --prefix", VALUE, ALL),
        command("etcdctl get --prefix {stored} -w json", '"key"', ALL)),
    Row("command history", command("raftkv history {stored} --prefix --limit 1000", STORED, 1000), None),
    Row("command verify", command("raftkv verify"), command("etcdctl endpoint hashkv")),
    Row("command backup", command(BACKUP, after=has_all_bytes), command(SNAPSHOT, after=has_all_bytes)),
    Row("command inspect of a backup", command("raftkv inspect {path}.backup", "keys", before=untimed(BACKUP)),
        command("etcdutl snapshot status {path}.backup", "B", before=untimed(SNAPSHOT))),
    Row("command restore", command("raftkv restore {path}.backup --data-dir {path}", "keys", before=untimed(BACKUP)),
        command("etcdutl snapshot restore {path}.backup --data-dir {path}", "restored", before=untimed(SNAPSHOT))),
]
WRITES = [
    Row("command put", command("raftkv put {prefix} v", repeats=REPEATS, after=has_keys(1)), quick("etcdctl put {prefix} v", "OK")),
    Row("command incr", quick("raftkv incr {prefix}"), None),
    Row("command txn", command(f"raftkv txn {TXN}", repeats=REPEATS, after=has_keys(1)), None),
    Row("command lease grant", quick("raftkv lease grant 1h"), quick("etcdctl lease grant 3600", "granted")),
    Row("command lock", quick("raftkv lock job -- echo held", "held"), quick("etcdctl lock job -- echo held", "held")),
    Row("command del --prefix", command("raftkv del {prefix} --prefix --yes", before=fill_row, after=has_keys(0)),
        command("etcdctl del {prefix} --prefix", before=fill_row, after=has_keys(0))),
    Row("command undo", command("raftkv undo {revision} --yes", before=fill_and_delete, after=has_all_keys), None),
    Row("command revert",
        command("raftkv revert {prefix} --prefix --to {previous} --yes", before=fill_and_delete, after=has_all_keys), None),
    Row("command import", command("raftkv import {path} --allow-incomplete", before=write_export, after=has_all_keys), None),
    Row("command compact", command("raftkv compact {revision}", before=fill_store, after=has_no_history),
        command("etcdctl compact --physical {revision}", before=fill_store, after=has_no_history)),
]
FILES = [
    Row("command import --files",
        command("raftkv import --files {path} --prefix {prefix} --delete --yes", before=write_tree, after=has_all_keys),
        None, ("cpu", "wall")),
    Row("command export --files", command("raftkv export {prefix} --prefix --files {path}", before=put_files, after=has_all_files),
        None, ("cpu", "wall")),
]
SCENARIOS = [
    Scenario("keys", (2000, 20_000), fill_store, READS + WRITES),
    Scenario("files", (100, 1000), nothing, FILES),
    Scenario("files", (1000, 10_000), nothing, [Row("command watch --files, one change", watch_files, None, ("cpu", "wall"))]),
    Scenario("keys", (1, 10), fill_store,
             [Row("command compact --erase", command("raftkv compact 0s --erase"), erase_in_etcd, ("cpu", "wall"))]),
]
