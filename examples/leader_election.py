#!/usr/bin/env python3
"""Leader election: of all copies of this program, only one works at a time.

Usage: leader_election.py NAME

It needs raftkv.py beside it. docs/recipes.md explains the steps. To use this file, replace `work`.
"""

import math
import signal
import sys
import time
from typing import Any

from raftkv import Client, Error, Lease, Unavailable

LOCK = "leaders/report"
# A leader that crashes is replaced after about this time.
TTL_SECONDS = 15


def work(client: Client, lock: Any, name: str) -> bool:
    """Does one short step of the job, once per second. Returns False if the lock turns out to be lost."""
    holds_lock = {"key": lock["key"], "create_revision": lock["token"]}
    report = {"key": "report", "value": f"by {name} with token {lock['token']}"}
    # Each put adds to the history, even if the value stays the same.
    put_if_changed = {"txn": {"if": [report], "else": [{"put": report}]}}
    # A single attempt lets the caller check its deadline.
    result = client.txn({"if": [holds_lock], "then": [put_if_changed]}, timeout=TTL_SECONDS / 5, retry_seconds=0)
    return bool(result["succeeded"])


def lead(lease: Lease, lock: Any, name: str) -> None:
    print(f"{name} leads with token {lock['token']}", flush=True)
    while lease.is_valid():
        try:
            if work(lease.client, lock, name) is False:
                break
        except Unavailable:
            continue
        time.sleep(1)
    print(f"{name} no longer leads", flush=True)


def main(name: str) -> None:
    client = Client()
    while True:
        try:
            lease = Lease(client, TTL_SECONDS)
        except Unavailable:
            continue
        try:
            print(f"{name} waits for the lock {LOCK}", flush=True)
            if lock := lease.lock(LOCK, name):
                lead(lease, lock, name)
        except BaseException:
            # The next leader does not have to wait for the TTL.
            lease.revoke(retry_seconds=TTL_SECONDS)
            raise
        # A lease does not expire during an outage, so it would delay the next election.
        lease.revoke(retry_seconds=math.inf)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        print("usage: leader_election.py NAME, with the members in RAFTKV_ENDPOINTS", file=sys.stderr)
        sys.exit(2)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit())
    try:
        main(sys.argv[1])
    except Error as error:
        sys.exit(str(error))
