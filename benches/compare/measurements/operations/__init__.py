"""The cost of each operation through each interface, on one member, at two sizes.

The table is a list of scenarios (table.py), from one file for each subject. To add an operation, add
a row there."""

import contextlib
import itertools
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from support.members import Failed

from ...bench import Bench, collect
from ...servers import HOME, Etcd
from ..redis import RaftkvRedis, Redis
from . import auth, commands, coordination, keys, redis, report
from .report import Results
from .session import Session
from .table import Scenario, Step

SCENARIOS = [*keys.SCENARIOS, *coordination.SCENARIOS, *auth.SCENARIOS, *commands.SCENARIOS, *redis.SCENARIOS]


class PreviousRedis(RaftkvRedis):
    """Another build of raftkv, from --previous."""

    name = program = "previous"


def operations(bench: Bench) -> tuple[str, Results]:
    """Prints the table of each scenario as soon as it is done. Returns the list of the worst rows."""
    results: Results = {}
    failures: list[str] = []
    scenarios = selected(bench.rows)
    print("CPU and wall time are per operation, and fsyncs are for all operations of a row.\n")
    for scenario in scenarios:
        begin = time.monotonic()
        for size, _ in itertools.product(scenario.sizes, range(bench.long_pairs)):
            with start(bench, scenario, size) as sessions:
                failures += measure(scenario, sessions, results)
        print(f"{report.scenario_table(results, scenario)}\n({time.monotonic() - begin:.0f} s)\n", flush=True)
    ranking = report.ranking(results, scenarios)
    if failures:
        print(ranking)
        raise Failed(f"these rows failed: {'; '.join(failures)}")
    return ranking, results


def selected(texts: list[str]) -> list[Scenario]:
    """Returns the scenarios with only the rows whose names contain one of the texts, or all without any."""
    if not texts:
        return SCENARIOS
    names = [row.name.lower() for scenario in SCENARIOS for row in scenario.rows]
    if unknown := [text for text in texts if not any(text.lower() in name for name in names)]:
        raise Failed(f"no row has {unknown[0]!r} in its name: use a part of one of these:\n" + "\n".join(names))
    scenarios = []
    for scenario in SCENARIOS:
        if rows := [row for row in scenario.rows if any(text.lower() in row.name.lower() for text in texts)]:
            scenarios.append(scenario._replace(rows=rows))
    return scenarios


@contextlib.contextmanager
def start(bench: Bench, scenario: Scenario, size: int) -> Iterator[list[Session]]:
    """Starts a new server of each system. They run side by side, so that a row's figures are seconds apart."""
    with contextlib.ExitStack() as stack:
        home = Path(tempfile.mkdtemp(prefix="operations-", dir=HOME))
        stack.callback(shutil.rmtree, home)
        stack.callback(bench.stop)
        systems = [system for system in (RaftkvRedis, PreviousRedis) if bench.programs.get(system.program)]
        servers = [bench.start(system, 1, f"{home.name}/{system.name}") for system in systems]
        if scenario.peer == Redis.name:
            servers.append(bench.start(Redis, f"{home.name}/redis"))
        elif bench.programs.get(Etcd.program) and any(row.theirs for row in scenario.rows):
            servers.append(bench.start(Etcd, 1, f"{home.name}/etcd"))
        sessions = [Session(bench, server, size, home / f"{server.name}-files") for server in servers]
        for session in sessions:
            stack.callback(session.close)
            scenario.prepare(session)
        yield sessions


def measure(scenario: Scenario, sessions: list[Session], results: Results) -> list[str]:
    """Runs each row on each server. Returns the rows that failed, which have no figures."""
    failures = []
    # A gRPC row and an HTTP row share their step at etcd, which runs only once.
    measured: dict[tuple[str, Step], dict[str, float]] = {}
    for (number, row), session in itertools.product(enumerate(scenario.rows, start=1), sessions):
        system, title = session.server.name, report.title(row.name, session.size, scenario.unit)
        step = row.theirs if system == scenario.peer else row.ours
        if not step:
            continue
        try:
            if (system, step) not in measured:
                measured[system, step] = session.run_row(number, step)
        except Failed as error:
            print(f"{title} failed with {system}: {error}", file=sys.stderr, flush=True)
            failures.append(f"{title} ({system})")
            continue
        for metric, value in measured[system, step].items():
            # In the other rows, the wall time is mostly that of the client.
            if metric != "wall" or metric in row.ranked:
                collect(results, system, {metric: round(value, 2)}, title)
    return failures
