#!/usr/bin/env python3
"""Moves generated states from etcd to raftkv and back, and compares what each server returns.

usage: round_trip.py RAFTKV ETCD ETCDUTL CLIENT_PORT PEER_PORT SEED...

The servers run one after another on the same ports, with their files in the current directory.
The seed also selects the route: see `round_trip`. For etcd 3.4, ETCDUTL is etcdctl.
"""

import base64
import contextlib
import http.client
import json
import os
import random
import subprocess
import sys
import time

RAFTKV, ETCD, ETCDUTL, PORT, PEER_PORT, *SEEDS = sys.argv[1:]
URL, PEER_URL = (f"http://127.0.0.1:{port}" for port in (PORT, PEER_PORT))
# etcd 3.4 has no --bump-revision, and drops leases with negative IDs when it starts.
IS_3_4 = "Version: 3.4" in subprocess.check_output([ETCD, "--version"], text=True)
TIMEOUT_SECONDS = 60
PASSWORDS = {"root": "secret", "ann": "pässword", "long": "p" * 72}
KEYS = [b"\0", b"\xff\xff", b"k" * 4096, *(b"%c/%d" % (prefix, n) for prefix in b"abc" for n in range(8))]


def encode(data):
    return base64.b64encode(data).decode()


ALL = {"key": encode(b"\0"), "range_end": encode(b"\0")}


class Rejected(Exception):
    pass


class Client:
    """A client of the JSON gateway."""

    def __init__(self, user=None, password=None):
        self.headers = {}
        if user:
            token = self.call("auth/authenticate", name=user, password=password or PASSWORDS[user])["token"]
            self.headers["Authorization"] = token

    @contextlib.contextmanager
    def post(self, path, fields):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", int(PORT), TIMEOUT_SECONDS)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(fields).encode(), self.headers)
            with connection.getresponse() as response:
                if response.status != 200:
                    raise Rejected(f"{path}: {response.read()}")
                yield response

    def call(self, path, **fields):
        with self.post(path, fields) as response:
            return json.load(response)

    def revision(self):
        return int(self.call("kv/range", key=encode(b"k"))["header"]["revision"])

    def events(self, first, last):
        """Returns the events of these revisions, or None if they are compacted."""
        events = []
        with self.post("watch", {"create_request": {**ALL, "start_revision": first, "prev_kv": True}}) as lines:
            while not events or int(events[-1]["kv"]["mod_revision"]) < last:
                result = json.loads(lines.readline())["result"]
                if "compact_revision" in result:
                    return None
                events += result.get("events", [])
        return events


def succeeds(action, *arguments, **fields):
    try:
        action(*arguments, **fields)
    except Rejected:
        return False
    return True


def run(*command, **variables):
    """Returns the stderr of a command."""
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done
    return done.stderr


@contextlib.contextmanager
def serve(*command):
    with open("servers.log", "a") as log, subprocess.Popen(command, stdout=log, stderr=log) as server:
        try:
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while not is_serving():
                assert server.poll() is None and time.monotonic() < deadline, f"{command}: see servers.log"
                time.sleep(0.05)
            yield
        finally:
            server.terminate()


def is_serving():
    try:
        return Client().revision() > 0
    except (OSError, Rejected) as error:
        return "user name is empty" in str(error)


def etcd(directory):
    urls = ["--listen-client-urls", URL, "--advertise-client-urls", URL, "--listen-peer-urls", PEER_URL]
    timing = ["--bcrypt-cost=4", "--heartbeat-interval=20", "--election-timeout=200"]
    return serve(ETCD, "--data-dir", directory, *urls, *timing)


def raftkv(directory):
    return serve(RAFTKV, "--data-dir", directory, "--port", PORT, "--cluster", PEER_URL)


def write_keys(client, rng):
    """Writes random changes. The last one is a deletion."""
    ids = [0, rng.randrange(1, 2**20), 2**63 - rng.randrange(1, 2**20)]
    ids += [] if IS_3_4 else [-rng.randrange(1, 2**63)]
    ttls = [600, 86_400, 9_000_000_000]
    leases = [client.call("lease/grant", ID=str(chosen), TTL=rng.choice(ttls))["ID"] for chosen in ids]
    for _ in range(20):
        operations = []
        for key in map(encode, rng.sample(KEYS, rng.randint(1, 5))):
            value = encode(rng.randbytes(rng.choice([0, 1, 300, 9000])))
            put = {"key": key, "value": value, "lease": rng.choice([0, 0, *leases])}
            operations.append({"request_put": put} if rng.random() < 0.7 else {"request_delete_range": {"key": key}})
        client.call("kv/txn", success=operations)
    client.call("lease/revoke", ID=rng.choice(leases))
    client.call("kv/put", key=encode(b"c/last"))
    client.call("kv/deleterange", key=encode(b"c/"), range_end=encode(b"c0"))


def write_many_keys(client, rng):
    """Writes enough for a tree of three levels."""
    for batch in range(5):
        puts = [{"key": encode(b"many/%d/%d" % (n, batch)), "value": encode(rng.randbytes(1400))} for n in range(100)]
        client.call("kv/txn", success=[{"request_put": put} for put in puts])


def add_users(client, rng):
    ranges = [(b"\0", b"\0"), (b"a/", b"a0"), (b"a/3", b"b/2"), (b"b/5", b""), (b"c", b"\0")]
    for name in [*PASSWORDS, "certificate"]:
        options = {"no_password": name not in PASSWORDS}
        client.call("auth/user/add", name=name, password=PASSWORDS.get(name, ""), options=options)
        client.call("auth/role/add", name=name)
        client.call("auth/user/grant", user=name, role=name)
        for key, end in rng.sample(ranges, 0 if name == "root" else 3):
            permission = {"permType": rng.randrange(3), "key": encode(key), "range_end": encode(end)}
            client.call("auth/role/grant", name=name, perm=permission)


def contents(client):
    """Returns all that a client can find out about the current state."""
    found = {"keys": client.call("kv/range", **ALL)["kvs"], "open": succeeds(Client().revision)}
    for lease in client.call("lease/leases")["leases"]:
        details = client.call("lease/timetolive", ID=lease["ID"], keys=True)
        assert int(details["TTL"]) > int(details["grantedTTL"]) - 300, details
        found["lease", lease["ID"]] = details["grantedTTL"], sorted(details.get("keys", []))
    for user in client.call("auth/user/list")["users"]:
        found["user", user] = client.call("auth/user/get", name=user).get("roles")
    for role in client.call("auth/role/list")["roles"]:
        # The versions of etcd show the implied permission of root in different ways.
        found["role", role] = role == "root" or client.call("auth/role/get", role=role).get("perm")
    for name in [] if found["open"] else PASSWORDS:
        user = Client(name)
        found["readable", name] = [succeeds(user.call, "kv/range", key=encode(key)) for key in KEYS]
    return found


def history(client, first):
    last = client.revision()
    found = {"revision": last, "events": client.events(first + 1, last)}
    for revision in first, (first + last) // 2:
        found["keys", revision] = client.call("kv/range", **ALL, revision=revision)["kvs"]
    return found


def assert_same(expected, found):
    for name in expected.keys() | found.keys():
        assert expected.get(name) == found.get(name), f"{name}: {expected.get(name)!r:.999} {found.get(name)!r:.999}"


def round_trip(seed):
    rng = random.Random(seed)
    raises_revision, reads_running_server, is_open = (bool(seed & bit) for bit in (1, 2, 4))
    root = None if is_open else "root"
    keep = [] if raises_revision else ["--keep-revision"]

    with etcd("data"):
        client = Client()
        write_many_keys(client, rng)
        write_keys(client, rng)
        first = client.revision()
        write_keys(client, rng)
        deletions = [event["kv"] for event in client.events(first, client.revision())]
        client.call("kv/compaction", revision=first, physical=True)
        add_users(client, rng)
        if root:
            client.call("auth/enable")
        client = Client(root)
        state, past = contents(client), history(client, first + 1)
        if reads_running_server:
            login = ["--user", "root:secret"] if root else []
            run("etcdctl", "--endpoints", URL, *login, "snapshot", "save", "etcd.db")
    run(RAFTKV, "restore", "etcd.db" if reads_running_server else "data/member/snap/db", "--data-dir", "data", *keep)

    export = [RAFTKV, "export", "--format", "etcd", "--file", "back.db", *keep]
    with raftkv("data"):
        client = Client(root)
        assert_same(state, contents(client))
        if raises_revision:
            first = client.revision()
            assert first < 10**14 and client.events(past["revision"] + 1, first) is None
        else:
            assert_same(past, history(client, first + 1))
            # Old versions of etcd remove the deletions of the compacted revision.
            events = client.events(first, past["revision"])
            assert IS_3_4 if events is None else [event["kv"] for event in events] == deletions
        write_keys(client, rng)
        client.call("auth/user/add", name="new", password="argon2id")
        if raises_revision:
            client.call("auth/user/changepw", name="root", password="secret")
            client = Client(root)
        state, past = contents(client), history(client, first + 1)
        variables = {"RAFTKV_NEW_PASSWORD": "secret"} if raises_revision else {}
        if reads_running_server:
            printed = run(*export, "--endpoints", URL, "--user", "root", RAFTKV_PASSWORD="secret", **variables)
    if not reads_running_server:
        printed = run(*export, "--from", "data", **variables)
    assert 'user "new"' in printed and 'user "ann"' not in printed, printed
    assert ("--bump-revision" in printed) == raises_revision, printed
    run(ETCDUTL, "snapshot", "status", "back.db")
    command = printed.splitlines()[-1]
    run(ETCDUTL, *(command.partition("--bump-revision")[0] if IS_3_4 else command).split()[1:])

    with etcd("DIR"):
        client = Client(root)
        assert_same(state, contents(client))
        last = past["revision"]
        if raises_revision and not IS_3_4:
            assert client.revision() < 10**14 and client.events(last + 1000, 0) is None
        elif reads_running_server:
            assert client.events(last, 0) is None
            client.call("kv/put", key=encode(b"next"))
            assert [event["kv"]["key"] for event in client.events(last + 1, 0)] == [encode(b"next")]
        else:
            assert_same(past, history(client, first + 1))
        if root:
            assert not any(succeeds(client.call, "auth/authenticate", name="new", password=p) for p in ("", "argon2id"))
            client.call("auth/user/changepw", name="new", password="bcrypt")
            Client("new", "bcrypt")
        # etcd must be able to change and rebalance the tree.
        client.call("kv/deleterange", key=encode(b"many/"), range_end=encode(b"many/9"))
        write_keys(client, rng)
        client.call("kv/compaction", revision=client.revision(), physical=True)
        state = contents(client)
    run(RAFTKV, "restore", "DIR/member/snap/db", "--data-dir", "again")
    with raftkv("again"):
        client = Client(root)
        assert_same(state, contents(client))
        assert last < client.revision() < 10**14


for name in SEEDS:
    os.mkdir(f"seed-{name}")
    os.chdir(f"seed-{name}")
    round_trip(int(name))
    os.chdir("..")
    print(f"seed {name}: ok", flush=True)
