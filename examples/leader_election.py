#!/usr/bin/env python3
"""Leader election over HTTP: of all copies of this program, only one works at a time.

Usage: leader_election.py NAME [URL...]

docs/leader-election.md explains the steps. To use this file, replace `work`.
"""

import base64
import http.client
import json
import os
import re
import signal
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

LOCK = "leaders/report"
# A leader that crashes is replaced after about this time.
TTL_SECONDS = 15
# These leave time to try several members before the lease expires.
RENEWAL_SECONDS = TTL_SECONDS / 5
TIMEOUT_SECONDS = TTL_SECONDS / 5
RETRY_SECONDS = 0.2


class Unavailable(Exception):
    """A request got no usable response. It may have been applied, or may still be."""


class Cluster:
    """Sends requests to one member until that fails, and then to the next."""

    def __init__(self, urls):
        self.urls = [url.rstrip("/") for url in urls]
        self.current = 0
        self.headers = {}
        if user := os.environ.get("RAFTKV_USER"):
            login = f"{user}:{os.environ['RAFTKV_PASSWORD']}"
            self.headers["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()

    def request(self, method, path, body=None, expect=(200,)):
        """Makes one attempt, and returns the status and the JSON of the response."""
        member = self.current
        url = f"{self.urls[member]}/v1/{path}"
        try:
            status, text = self.send(method, url, body)
        except (OSError, http.client.HTTPException) as error:
            status, text = None, str(error)
        if status in expect:
            return status, json.loads(text or "null")
        if status and status < 500 and status not in (408, 429):
            raise RuntimeError(f"{method} {url}: {status} {text}")
        print(f"{method} {url}: {text}", file=sys.stderr)
        self.current = (member + 1) % len(self.urls)
        time.sleep(RETRY_SECONDS)
        raise Unavailable

    def send(self, method, url, body):
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(url, data, self.headers, method=method)
        try:
            response = urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode(errors="replace")


class Lease:
    """A lease that a background thread renews."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.ended = threading.Event()
        self.id = self.extend(f"leases?ttl={TTL_SECONDS}s", expect=(201,))["lease"]
        threading.Thread(target=self.keep_alive, daemon=True).start()

    def is_valid(self):
        return not self.ended.is_set() and time.monotonic() < self.deadline

    def extend(self, path, expect):
        """Sends a grant or a renewal."""
        # The cluster starts its countdown before the response arrives, so ours must start earlier.
        sent_at = time.monotonic()
        status, lease = self.cluster.request("POST", path, expect=expect)
        if status == 404:
            self.ended.set()
        else:
            self.deadline = sent_at + lease["ttl_ms"] / 1000
        return lease

    def keep_alive(self):
        while self.is_valid():
            try:
                self.extend(f"leases/{self.id}", expect=(200, 404))
            except Unavailable:
                continue
            self.ended.wait(RENEWAL_SECONDS)

    def revoke(self):
        """Releases the lock. Returns False if no member responds."""
        self.ended.set()
        for _ in self.cluster.urls:
            try:
                self.cluster.request("DELETE", f"leases/{self.id}", expect=(204, 404))
                return True
            except Unavailable:
                continue
        return False


def campaign(cluster, lease, name):
    """Waits for the lock and returns it. Returns None if the lease ends first."""
    print(f"{name} waits for the lock {LOCK}", flush=True)
    query = urllib.parse.urlencode({"lease": lease.id, "value": name, "wait": f"{TIMEOUT_SECONDS / 2:.3f}s"})
    while lease.is_valid():
        try:
            status, lock = cluster.request("POST", f"locks/{LOCK}?{query}", expect=(200, 404, 409))
        except Unavailable:
            continue
        if status == 200:
            return lock
        if status == 404:
            break
        # After a 409, the lease keeps its place in the queue.
    return None


def work(cluster, lock, name):
    """Does one short step of the job, once per second. Returns False if the lock turns out to be lost."""
    holds_lock = {"key": lock["key"], "create_revision": lock["token"]}
    report = {"key": "report", "value": f"by {name} with token {lock['token']}"}
    # Each put adds to the history, even if the value stays the same.
    put_if_changed = {"txn": {"if": [report], "else": [{"put": report}]}}
    _, result = cluster.request("POST", "txn", {"if": [holds_lock], "then": [put_if_changed]})
    return result["succeeded"]


def lead(cluster, lease, lock, name):
    print(f"{name} leads with token {lock['token']}", flush=True)
    while lease.is_valid():
        try:
            if work(cluster, lock, name) is False:
                break
        except Unavailable:
            continue
        time.sleep(1)
    print(f"{name} no longer leads", flush=True)


def main(name, urls):
    cluster = Cluster(urls or ["http://127.0.0.1:9121"])
    while True:
        try:
            lease = Lease(cluster)
        except Unavailable:
            continue
        try:
            lock = campaign(cluster, lease, name)
            if lock and lease.is_valid():
                lead(cluster, lease, lock, name)
        finally:
            is_revoked = lease.revoke()
        # A lease does not expire during an outage, so it would delay the next election.
        while not is_revoked:
            is_revoked = lease.revoke()


if __name__ == "__main__":
    is_url = re.compile(r"https?://[^,]+").fullmatch
    if len(sys.argv) < 2 or is_url(sys.argv[1]) or not all(map(is_url, sys.argv[2:])):
        print("usage: leader_election.py NAME [http://HOST:PORT ...]", file=sys.stderr)
        sys.exit(2)
    # Exiting runs the `finally` above, so the next leader does not have to wait for the TTL.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit())
    main(sys.argv[1], sys.argv[2:])
