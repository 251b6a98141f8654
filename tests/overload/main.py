"""Tests that members stay within their memory under generated loads, and serve an honest user.

Seeds that end in 3, 4, 8 or 9 run an ordinary but awkward application against one or three members.
The others run a mix of hostile clients against one. Each member runs in a cgroup if this user may
create one, and otherwise under a watchdog. The test needs Linux.
"""

import argparse
import itertools
import os
import resource
import signal
import sys
import time
from collections import Counter
from pathlib import Path

from . import mix, sizing, workload
from .limit import MIB, parse_size, select_limit
from .member import Setup
from .run import HostileRun, OrdinaryRun

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
OPEN_FILES_MIN = 4096
DEFAULT_MEMORY_BYTES = 256 * MIB

# Together, these cover every protocol, kind of security and step. They have few busy connections
# and few keys, because a debug build would take minutes otherwise.
SHORT_SEEDS = (540, 667, 670, 1625, 1976, 684, 12103, 45844)

EPILOG = """\
examples:
  Run the fixed seeds of scripts/check, which cover all protocols and steps:
    cargo build && scripts/test overload

  Search new seeds with a release build:
    cargo build --release
    scripts/test overload --binary target/release/raftkv --minutes 10 --seconds 15 --first 1000

  Replay one mix for longer. A seed fixes the clients, but not their timing:
    scripts/test overload 1007 --seconds 30

  Check one row of the sizing table:
    scripts/test overload --binary target/release/raftkv --sizing --memory 1GiB

  Run under cgroup v2, on a machine that lacks it:
    scripts/steps/guest scripts/test overload --binary target/release/raftkv --seeds 5

A failed seed leaves the members' logs in target/overload/. tests/README.md describes the checks.
"""


def parse_options():
    parser = argparse.ArgumentParser(
        prog="scripts/test overload",
        description=__doc__,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    seeds = parser.add_mutually_exclusive_group()
    seeds.add_argument("seed", nargs="?", type=int, help="replay this seed")
    seeds.add_argument("--seeds", type=int, metavar="N", help="run N consecutive seeds")
    seeds.add_argument("--minutes", type=float, help="start consecutive seeds for this long")
    seeds.add_argument(
        "--sizing",
        action="store_true",
        help="check the sizing table in docs/operations.md up to 2 GiB, or the row of --memory",
    )
    parser.add_argument(
        "--memory", type=parse_size, metavar="SIZE", help="each member's limit [default: 256MiB]"
    )
    parser.add_argument(
        "--first", type=int, metavar="SEED", help="where --seeds and --minutes start [default: 1]"
    )
    parser.add_argument("--only", choices=("hostile", "ordinary"), help="skip the other seeds")
    parser.add_argument(
        "--seconds",
        type=float,
        default=4,
        help="minimum duration of a hostile load, which continues until enough honest requests "
        "have finished [default: 4]",
    )
    parser.add_argument(
        "--binary",
        type=os.path.abspath,
        default=TARGET / "debug/raftkv",
        help="the server to test [default: target/debug/raftkv]",
    )
    parser.add_argument("--list", action="store_true", help="print the loads without running them")
    options = parser.parse_args()
    if options.first is not None and not (options.seeds or options.minutes):
        parser.error("--first needs --seeds or --minutes")
    if options.list and options.minutes:
        parser.error("--list cannot be used with --minutes; use --seeds")
    if not options.list and sys.platform != "linux":
        sys.exit("scripts/test overload needs Linux")
    if not options.list and not os.path.isfile(options.binary):
        parser.error(f"{options.binary} does not exist; run cargo build, or pass --binary")
    return options


def kind_of(seed):
    return "ordinary" if seed % 5 >= 3 else "hostile"


def select_seeds(options):
    def is_selected(seed):
        return options.only in (None, kind_of(seed))

    if options.seed is not None:
        return [options.seed]
    seeds = filter(is_selected, itertools.count(1 if options.first is None else options.first))
    if options.seeds:
        return itertools.islice(seeds, options.seeds)
    if options.minutes:
        end = time.monotonic() + 60 * options.minutes
        return itertools.takewhile(lambda _: time.monotonic() < end, seeds)
    check_short_seeds()
    return filter(is_selected, SHORT_SEEDS)


def check_short_seeds():
    missing = {*mix.Security, *mix.Protocol, *workload.STEPS, *workload.Target}
    # `Lists` includes a drift.
    missing.remove(workload.Drift)
    for seed in SHORT_SEEDS:
        if kind_of(seed) == "ordinary":
            ordinary = workload.generate(seed)
            missing -= {ordinary.target, *map(type, ordinary.steps)}
        else:
            hostile = mix.generate(seed)
            missing -= {hostile.security, *(group.protocol for group in hostile.groups)}
    if missing:
        sys.exit(f"SHORT_SEEDS do not cover {missing}; select others with --list --seeds 100")


def prepare_runs(options):
    if options.sizing:
        cases = sizing.read_cases(ROOT / "docs/operations.md", options.memory)
        yield from map(sizing.SizingRun, cases)
        return
    memory_bytes = options.memory or DEFAULT_MEMORY_BYTES
    for seed in select_seeds(options):
        if kind_of(seed) == "ordinary":
            yield OrdinaryRun(workload.generate(seed), memory_bytes)
        else:
            yield HostileRun(mix.generate(seed), memory_bytes, options.seconds)


def raise_open_files_limit():
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit < OPEN_FILES_MIN:
        sys.exit(f"a process may open only {limit} files; raise `ulimit -Hn` to {OPEN_FILES_MIN}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


def execute(run, setup):
    print(run.plan, flush=True)
    began = time.monotonic()
    run.execute(setup)
    logs = [setup.log_path(run.name, member.id) for member in run.members]
    for line in run.report():
        print(f"  {line}")
    if run.failure:
        print(f"  FAILED: {run.failure}\n  logs: {' '.join(map(str, logs))}\n")
    else:
        print(f"  passed in {time.monotonic() - began:.0f} s\n")
        for log in logs:
            log.unlink()
    return run


def main():
    options = parse_options()
    runs = prepare_runs(options)
    if options.list:
        print(*(run.plan for run in runs), sep="\n")
        return 0
    raise_open_files_limit()
    # By default, a busy thread would delay each system call of the others by 5 ms.
    sys.setswitchinterval(0.0005)
    # An exception stops the member and the load, which the default action would leave running.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    description, new_limit = select_limit()
    size = f"{(options.memory or DEFAULT_MEMORY_BYTES) // MIB} MiB"
    if options.sizing:
        size = "the memory of its row"
    print(f"each member has {size}, enforced by {description}\n")
    setup = Setup(options.binary, new_limit, TARGET / "overload")
    setup.log_directory.mkdir(parents=True, exist_ok=True)

    runs = [execute(run, setup) for run in runs]
    counts = Counter()
    for run in runs:
        counts.update(run.counts)
    for subject, count in sorted(counts.items()):
        print(f"{subject}: {count:,}")
    worst = min(runs, key=lambda run: run.margin_bytes)
    print(f"smallest margin: {worst.margin_bytes / MIB:.0f} MiB, in {worst.plan}")
    failed = [run for run in runs if run.failure]
    print(f"{len(runs) - len(failed)} of {len(runs)} runs passed")
    for run in failed:
        flags = f"--memory {run.memory_bytes // MIB}MiB --binary {options.binary}"
        print(f"FAILED: {run.failure}\n  replay: scripts/test overload {run.arguments} {flags}")
    return 1 if failed else 0
