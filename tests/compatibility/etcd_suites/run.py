#!/usr/bin/env python3
"""Runs etcd's suites `common` and `e2e`, and compares the failures with failures.txt.

Start it with `scripts/compatibility etcd_suites`, which builds the suites in the current directory.
The tests use fixed ports, so each one runs in namespaces of its own. That requires root.
"""

import re
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
PAGE = HERE.parents[2] / "docs/etcd.md"
SUITES = ("common", "e2e")
JOBS = 8

# A test that waits for one of etcd's log lines ends only at this limit.
SECONDS_MAX = 240

# These measure latency or throughput, so they run alone.
TIMED = ("e2e/TestWatchDelay", "e2e/TestEtcdHealthyWithTinySnapshotCatchupEntries")

# The harness finds its certificates in ../fixtures.
IN_NAMESPACES = """
    ip link set lo up && mount -t tmpfs tmpfs /mnt && mkdir /mnt/suite && cp -rL fixtures /mnt &&
    cd /mnt/suite && TMPDIR=/mnt "$@"
"""


def list_tests():
    for suite in SUITES:
        names = subprocess.check_output([f"./{suite}.test", "-test.list", "^Test"], text=True)
        yield from (f"{suite}/{name}" for name in names.split() if name.startswith("Test"))


def read_expected_failures():
    """Maps each test in the list to its reason, which is the last line without indentation."""
    failures, reason = {}, None
    for line in (HERE / "failures.txt").read_text().splitlines():
        if line.startswith(" "):
            failures[line.strip()] = reason
        elif line and not line.startswith("#"):
            reason = line
    return failures


def run(test, attempt=1):
    """Returns PASS, FAIL or SKIP."""
    suite, name = test.split("/")
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = [Path(f"{suite}.test").resolve(), "-test.v", f"-test.run=^{name}$"]
    command += [f"-test.timeout={SECONDS_MAX}s", f"-bin-dir={Path('bin').resolve()}"]
    log = Path(f"{suite}.{name}.{attempt}.log")
    with log.open("w") as output:
        shell = [*unshare, "bash", "-c", IN_NAMESPACES, "bash", *command]
        subprocess.run(shell, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    text = log.read_text(errors="replace")
    # Go reports a pass even if all subtests were skipped.
    if set(re.findall(r"^ *--- (\w+): \S+/", text, re.M)) == {"SKIP"} and "\nPASS\n" in text:
        return "SKIP"
    # A test without a verdict has panicked or timed out.
    verdict = re.search(rf"^--- (PASS|FAIL|SKIP): {name} ", text, re.M)
    return verdict[1] if verdict else "FAIL"


def run_all(tests, expected):
    concurrent = [test for test in tests if not test.startswith(TIMED)]
    # The expected failures go first, because some of them take longest.
    concurrent.sort(key=lambda test: test not in expected)
    results = {}
    with ThreadPoolExecutor(JOBS) as pool:
        for test, result in zip(concurrent, pool.map(run, concurrent)):
            results[test] = result
            print(f"{len(results)}/{len(tests)} {result} {test}", flush=True)
    for test in tests:
        if test not in results:
            results[test] = run(test)
            print(f"{len(results)}/{len(tests)} {results[test]} {test}", flush=True)
        # The harness has timeouts of a second, which a busy machine can exceed.
        if results[test] == "FAIL" and test not in expected:
            results[test] = run(test, attempt=2)
            print(f"second attempt, alone: {results[test]} {test}", flush=True)
    return results


def main():
    expected = read_expected_failures()
    results = run_all(list(list_tests()), expected)
    failed = {test for test, result in results.items() if result == "FAIL"}
    for reason, count in Counter(expected.get(test, "Not listed") for test in failed).most_common():
        print(f"{count:4} {reason}")
    counts = Counter(results.values())
    summary = f"{counts['PASS']} of the {counts['PASS'] + counts['FAIL']} tests"
    print(f"{summary} that ran pass, and the harness skips {counts['SKIP']}")

    problems = [f"{test} fails, but failures.txt lacks it" for test in sorted(failed - set(expected))]
    problems += [f"{test} no longer fails; remove it from failures.txt" for test in sorted(set(expected) - failed)]
    if summary not in " ".join(PAGE.read_text().split()):
        problems.append(f'docs/etcd.md should say "{summary}"')
    return "\n".join(problems) or 0


sys.exit(main())
