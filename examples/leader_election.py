#!/usr/bin/env python3
"""Leader election: of all copies of this program, only one works at a time.

Usage: leader_election.py NAME

It needs the package in clients/python. docs/recipes.md explains the steps. To use this file, replace
`work`.
"""

import signal
import sys
import time
from contextlib import suppress

from raftkv import Client, Error, Lock, Put, Unavailable

LOCK = "leaders/report"


def work(kv: Client, lock: Lock, name: str) -> bool:
    """Does one short step of the job, once per second. Returns False if the lock turns out to be lost."""
    report = f"by {name} with token {lock.token}"
    # Each put adds to the history, even if the value stays the same.
    writes = [] if kv.get("report", timeout=3) == report.encode() else [Put("report", report)]
    return kv.txn(when=[lock.guard], then=writes, timeout=3).succeeded


def lead(kv: Client, lock: Lock, name: str) -> None:
    print(f"{name} leads with token {lock.token}", flush=True)
    while lock.is_held():
        with suppress(Unavailable):
            if work(kv, lock, name) is False:
                break
        time.sleep(1)
    print(f"{name} no longer leads", flush=True)


def main(name: str) -> None:
    with Client() as kv:
        while True:
            print(f"{name} waits for the lock {LOCK}", flush=True)
            with kv.lock(LOCK, value=name) as lock:
                lead(kv, lock, name)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        print("usage: leader_election.py NAME, with the members in RAFTKV_ENDPOINTS", file=sys.stderr)
        sys.exit(2)
    # The exception releases the lock, so the next leader does not have to wait for the TTL.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit())
    try:
        main(sys.argv[1])
    except Error as error:
        sys.exit(str(error))
