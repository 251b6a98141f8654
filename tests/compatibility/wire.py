#!/usr/bin/env python3
"""Sends the same raw requests to the JSON gateways of etcd and raftkv, and compares the responses.

usage: wire.py RAFTKV ETCD CLIENT_PORT PEER_PORT

It compares what an HTTP library would hide: the spelling of header names, and how messages fall
into chunks. It also compares the status, and the fields of each message with their order and their
values. It fails on a difference that `KNOWN` lacks, and on an entry of `KNOWN` that no longer
occurs. The servers run one after another, with their files in the current directory.
"""

import base64
import json
import re
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))
from members import HOST, Member

RAFTKV, ETCD, PORT, PEER_PORT = sys.argv[1:]
TIMEOUT_SECONDS = 60

# Patterns for the known differences from the gateway of etcd 3.7:
# - A watch gets each new revision in its own response, unless it is 1,000 revisions behind. Changes
#   from before its creation arrive together, up to about 200 events or 64 KiB.
# - A range above 1 MiB and a stream without results have a Content-Length. In other streams, each
#   newline is in the chunk of its message.
# - Only allowed origins get CORS headers, and a WebSocket handshake gets 501.
# - Responses have headers against caching, buffering and content sniffing, and lack
#   Grpc-Metadata-Content-Type. All JSON is labeled as such, and a 401 asks for a Bearer token.
# - Errors also have etcd 3.5's fields, and /version also has `api` and `version`.
# - Malformed JSON gets other messages, and a put of 2 to 6 MiB gets 400 instead of 429.
# - OPTIONS works like GET at a health path, and like /readyz at /.
# - Member IDs and auth revisions differ. The role root covers the keys from \0.
KNOWN = [
    r"^WebSocket: ",
    r"^OPTIONS \S+: (header (Content-|X-Raft-)|chunks|message)",
    r": header Access-Control-Allow-\w+: etcd .*, raftkv none",
    r": header Grpc-Metadata-Content-Type: etcd .*, raftkv none",
    r": header (Cache-Control|X-Accel-Buffering|X-Content-Type-Options): etcd none",
    r": header Www-Authenticate: .*, raftkv \"Bearer",
    r"^(GET /health|lease/keepalive no body).*: header Content-Type: .*, raftkv \"application/json",
    r"^(kv/range long|lease/keepalive no body|maintenance/snapshot without).*: header (Content-Length|Transfer-Enc)",
    r': chunks: etcd .*"a newline".*, raftkv \["a message and a newline"\]',
    r"^watch whole history: events in each response: etcd \[7\], raftkv \[2, 5\]",
    r'fields: etcd \["code", "message"\], raftkv \["code", "error", "message"\]',
    r'error fields: etcd \["code", "message"\], raftkv \["code", "grpc_code", "http_code", "http_status", "message"\]',
    r'^GET /version: message 0 fields: .*, raftkv \["etcdserver", "etcdcluster", "storage", "api", "version"\]',
    r"^kv/range not (JSON|base64): message 0.message: ",
    r"^kv/put far too large: (status|message 0.(code|message)): ",
    r'^(cluster|maintenance)/.*\.(ID|memberID|leader): etcd "\d+", raftkv "[12]"',
    r"^auth/status: message 0.authRevision: ",
    r'^auth/role/get root: .* fields: .*, raftkv \["permType", "key", "range_end"\]',
]

# The values of these fields differ between any two clusters, or between two runs.
VOLATILE = {
    "cluster_id", "member_id", "raft_term", "token", "hash", "dbSize", "dbSizeInUse", "dbSizeQuota",
    "raftIndex", "raftTerm", "raftAppliedIndex", "etcdserver", "blob", "remaining_bytes",
}


def b64(text):
    return base64.b64encode(text.encode()).decode()


def prefix(text):
    return {"key": b64(text + "/"), "range_end": b64(text + "0")}


class Response:
    """One exchange on a connection of its own. The constructor reads the head of the response."""

    def __init__(self, method, path, body="", headers=()):
        self.socket = socket.create_connection((HOST, int(PORT)), TIMEOUT_SECONDS)
        lines = [f"{method} {path} HTTP/1.1", f"Host: {HOST}:{PORT}", f"Content-Length: {len(body)}", *headers]
        self.socket.sendall("\r\n".join([*lines, "", body]).encode())
        self.stream = self.socket.makefile("rb")
        self.status = self.line()
        self.headers = dict(line.split(": ", 1) for line in iter(self.line, ""))
        self.length = {name.lower(): value for name, value in self.headers.items()}.get("content-length")
        self.is_complete = method == "HEAD" or " 101 " in self.status
        # A body with a length counts as one chunk.
        self.chunks = []

    def line(self):
        return self.stream.readline().decode().rstrip("\r\n")

    def read(self, until=lambda _: False):
        """Reads to the end of the body, or until its messages meet a condition."""
        while not self.is_complete and not until(self):
            if self.length is None:
                chunk = self.stream.read(int(self.line(), 16) + 2)[:-2]
            else:
                chunk = self.stream.read(int(self.length))
            self.is_complete = self.length is not None or not chunk
            self.chunks += [chunk.decode()] if chunk else []
        self.stream.close()
        self.socket.close()
        return self

    def messages(self):
        """Returns the complete JSON messages so far, or else the text."""
        text = "".join(self.chunks)
        if not text.startswith("{"):
            return [text]
        return [json.loads(line) for line in text.split("\n") if line.endswith("}")]

    def events(self):
        """Returns the events of each response of a watch."""
        results = [message["result"] for message in self.messages() if message]
        return [result["events"] for result in results if "events" in result]

    def describe(self):
        """Returns {aspect: value} for all that a client can observe."""
        aspects = {"status": self.status, "end of the body": self.is_complete}
        for name, value in self.headers.items():
            aspects[f"header {name}"] = "present" if name.lower() in ("date", "content-length") else value
        aspects["chunks"] = sorted({describe_chunk(chunk) for chunk in self.chunks})
        for index, message in enumerate(self.messages()):
            aspects.update(flatten(f"message {index}", message))
        return aspects


def describe_chunk(chunk):
    if not chunk.strip():
        return "a newline"
    try:
        json.loads(chunk)
    except ValueError:
        return "not JSON"
    return "a message and a newline" if chunk.endswith("\n") else "a message"


def flatten(path, value):
    if isinstance(value, dict):
        yield f"{path} fields", list(value)
        for name, field in value.items():
            yield from flatten(f"{path}.{name}", type(field).__name__ if name in VOLATILE else field)
    elif isinstance(value, list):
        yield f"{path} length", len(value)
        for index, item in enumerate(value):
            yield from flatten(f"{path}.{index}", item)
    else:
        yield path, value


class Session:
    """Sends requests, and records the responses by name."""

    def __init__(self):
        self.responses = {}
        self.headers = []

    def record(self, name, response):
        assert name not in self.responses, name
        self.responses[name] = response.describe()
        return response.messages()[0]

    def record_kinds(self, name, stream):
        """Records which fields the messages of a stream have, but not their number or order."""
        self.record(name, stream)
        self.ignore(name, "message")
        self.responses[name]["fields"] = sorted({" ".join(message["result"]) for message in stream.messages()})

    def ignore(self, name, start):
        aspects = self.responses[name].items()
        self.responses[name] = {aspect: value for aspect, value in aspects if not aspect.startswith(start)}

    def open(self, path, body):
        return Response("POST", f"/v3/{path}", body if isinstance(body, str) else json.dumps(body), self.headers)

    def call(self, name, body=""):
        """Calls the method whose path is the first word of `name`."""
        return self.record(name, self.open(name.split()[0], body).read())

    def stream(self, name, body, count, action=lambda: None):
        """Opens a stream, runs `action`, and reads `count` messages."""
        response = self.open(name.split()[0], body)
        action()
        self.record(name, response.read(lambda _: "".join(response.chunks).count("\n") >= count))

    def put(self, key, value="v"):
        assert " 200 " in self.open("kv/put", {"key": b64(key), "value": b64(value)}).read().status


def probes(session):
    for path in "/version", "/health", "/health?serializable=true", "/livez", "/readyz":
        session.record(f"GET {path}", Response("GET", path).read())
    for path in "/", "/health", "/readyz":
        session.record(f"OPTIONS {path}", Response("OPTIONS", path).read())
    session.record("GET /v3/kv/range", Response("GET", "/v3/kv/range").read())
    session.record("POST /v3beta", Response("POST", "/v3beta/kv/range", '{"key":"aw=="}').read())
    handshake = ["Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"]
    handshake.append(f"Sec-WebSocket-Key: {b64('0123456789abcdef')}")
    session.record("WebSocket", Response("GET", "/v3/watch", headers=handshake).read())
    session.call("kv/invented")


def keys(session):
    key = {"key": b64("k/1")}
    session.call("kv/range missing", key)
    session.call("kv/put", {**key, "value": b64("v")})
    session.call("kv/put empty", {**key, "prev_kv": True})
    session.call("kv/put large", {"key": b64("k/2"), "value": b64("v" * 1_000_000)})
    session.call("kv/put too large", {"key": b64("k/2"), "value": b64("v" * 1_800_000)})
    session.call("kv/put far too large", {"key": b64("k/2"), "value": b64("v" * 3_000_000)})
    session.call("kv/range empty value", key)
    session.call("kv/range camel case", {**key, "rangeEnd": b64("k0"), "keysOnly": True})
    session.call("kv/range unknown field", {**key, "invented": 1})
    options = ("limit", 1), ("count_only", True), ("revision", 2), ("revision", 99), ("sort_order", "DESCEND")
    for option, value in options:
        session.call(f"kv/range {option} {value}", {**prefix("k"), option: value})
    for number in range(30):
        session.put(f"long/{number}", "v" * 50_000)
    session.call("kv/range long", prefix("long"))
    session.call("kv/range long with limit", {**prefix("long"), "limit": 29})
    for name, body in ("no body", ""), ("no key", "{}"), ("not JSON", "{"), ("not base64", '{"key":"!"}'):
        session.call(f"kv/range {name}", body)

    operations = [{"request_put": key}, {"request_range": key}, {"request_delete_range": {"key": b64("none")}}]
    session.call("kv/txn empty", {})
    session.call("kv/txn", {"success": [*operations, {"request_txn": {}}]})
    session.call("kv/txn failed", {"compare": [{**key, "version": 99}], "failure": [{"request_range": key}]})
    session.call("kv/txn long", {"success": [{"request_range": prefix("long")}]})
    session.call("kv/txn duplicate key", {"success": [{"request_put": key}] * 2})
    session.call("kv/deleterange missing", {"key": b64("none")})
    session.call("kv/deleterange", {**key, "prev_kv": True})
    session.call("kv/deleterange long", {**prefix("long"), "prev_kv": True})
    session.call("kv/compaction", {"revision": 3})
    session.call("kv/compaction again", {"revision": 3})
    session.call("kv/range compacted", {**key, "revision": 2})


def watches(session):
    def write():
        session.put("w/1")
        session.put("w/1", "v" * 100_000)
        session.open("kv/txn", {"success": [{"request_put": {"key": b64(f"w/{n}")}} for n in (2, 3)]}).read()
        session.open("kv/deleterange", prefix("w")).read()

    def create(**options):
        return json.dumps({"create_request": {**prefix("w"), **options}})

    start = session.call("kv/range before the watch", prefix("w"))["header"]["revision"]
    session.stream("watch", create(prev_kv=True), 5, write)
    session.stream("watch history", create(start_revision=start, filters=["NOPUT"]), 2)
    history = session.open("watch", create(start_revision=start))
    history.read(lambda _: sum(map(len, history.events())) == 7)
    session.responses["watch whole history"] = {"events in each response": list(map(len, history.events()))}
    session.stream("watch compacted", create(start_revision=1), 2)
    session.stream("watch empty range", create(range_end=b64("a")), 1)
    session.stream("watch canceled", create(watch_id=7) + '{"cancel_request":{"watch_id":7}}', 2)
    # etcd may send these two responses in either order.
    progress = session.open("watch", create() + '{"progress_request":{}}')
    session.record_kinds("watch progress", progress.read(lambda _: "".join(progress.chunks).count("\n") == 2))

    watch = session.open("watch", create())
    with ThreadPoolExecutor(8) as writers:
        list(writers.map(session.put, [f"w/{number}" for number in range(64)]))
    watch.read(lambda _: sum(map(len, watch.events())) == 64)
    session.responses["watch concurrent writes"] = {"events in each response": list(map(len, watch.events()))}
    session.open("kv/deleterange", prefix("w")).read()


def leases(session):
    session.call("lease/leases none")
    session.call("lease/grant", {"ID": 7, "TTL": 600})
    session.call("lease/grant again", {"ID": 7, "TTL": 600})
    session.call("kv/put with lease", {"key": b64("leased"), "lease": 7})
    session.call("kv/put with missing lease", {"key": b64("leased"), "lease": 8})
    session.call("lease/keepalive", {"ID": 7})
    session.call("lease/keepalive twice", '{"ID":7}{"ID":7}')
    session.call("lease/keepalive missing", {"ID": 8})
    session.call("lease/keepalive no body")
    for path in "lease", "kv/lease":
        session.call(f"{path}/timetolive", {"ID": 7, "keys": True})
        # The remaining time depends on the speed of the machine.
        session.ignore(f"{path}/timetolive", "message 0.TTL")
        session.call(f"{path}/timetolive missing", {"ID": 8})
        session.call(f"{path}/leases")
        session.call(f"{path}/revoke missing", {"ID": 8})

    lock = session.call("lock/lock", {"name": b64("lock"), "lease": 7})
    session.call("lock/unlock", {"key": lock["key"]})
    session.call("lock/lock missing lease", {"name": b64("lock"), "lease": 8})
    name = {"name": b64("election")}
    session.call("election/leader none", name)
    leader = {"leader": session.call("election/campaign", {**name, "lease": 7, "value": b64("a")})["leader"]}
    session.call("election/proclaim", {**leader, "value": b64("b")})
    session.call("election/proclaim no leader")
    session.call("election/leader", name)
    session.stream("election/observe", name, 1)
    session.call("election/resign", leader)
    session.call("lease/revoke", {"ID": 7})


def maintenance(session):
    member = session.call("cluster/member/list")["members"][0]["ID"]
    session.call("cluster/member/update", {"ID": member, "peerURLs": [f"http://{HOST}:{PEER_PORT}"]})
    for action in "update", "promote", "remove":
        session.call(f"cluster/member/{action} missing", {"ID": 7, "peerURLs": [f"http://{HOST}:1"]})
    session.call("cluster/member/add invalid", {"peerURLs": ["?"]})
    added = session.call("cluster/member/add", {"peerURLs": [f"http://{HOST}:1"], "isLearner": True})["member"]
    # etcd sorts the members by their random IDs.
    session.ignore("cluster/member/add", "message 0.members.")
    session.call("cluster/member/promote", {"ID": added["ID"]})
    session.call("cluster/member/remove", {"ID": added["ID"]})
    session.call("maintenance/status")
    # etcd adds its patch level.
    session.ignore("maintenance/status", "message 0.version")
    for action in "alarm", "hash", "hashkv", "defragment":
        session.call(f"maintenance/{action}")
    for action in "ACTIVATE", "GET", "DEACTIVATE":
        session.call(f"maintenance/alarm {action}", {"action": action, "memberID": member, "alarm": "NOSPACE"})
        if action == "GET":
            session.call("kv/put without space", {"key": b64("k")})
            session.record("GET /health without space", Response("GET", "/health").read())
    session.call("maintenance/transfer-leadership", {"targetID": member})
    session.call("maintenance/transfer-leadership missing", {"targetID": 7})
    session.call("maintenance/downgrade", {"action": "VALIDATE", "version": "3.6"})
    session.call("maintenance/downgrade invalid", {"action": "VALIDATE", "version": "3.0"})

    # The number of messages depends on the file.
    session.record_kinds("maintenance/snapshot", session.open("maintenance/snapshot", "").read())


def authentication(session):
    key = {"key": b64("app/1")}
    root, app = ({"name": name, "password": "secret"} for name in ("root", "app"))
    session.call("auth/status off")
    session.call("auth/authenticate off", root)
    session.call("auth/enable without root")
    session.call("auth/user/list none")
    for user in root, app:
        name = user["name"]
        session.call(f"auth/user/add {name}", user)
        session.call(f"auth/role/add {name}", {"name": name})
        session.call(f"auth/user/grant {name}", {"user": name, "role": name})
    session.call("auth/user/add again", app)
    session.call("auth/role/grant", {"name": "app", "perm": {"permType": "READWRITE", **prefix("app")}})
    session.call("auth/enable")
    session.call("auth/authenticate wrong password", {**app, "password": "wrong"})
    token = session.call("auth/authenticate", app)["token"]
    session.call("kv/range without token", key)
    session.stream("watch without token", {"create_request": key}, 1)
    session.call("maintenance/snapshot without token")
    for header in "Authorization", "Grpc-Metadata-Token", "Grpc-Metadata-Authorization":
        session.headers = [f"{header}: {token}"]
        session.call(f"kv/range with {header}", key)
    session.call("kv/range forbidden", {"key": b64("k")})
    session.stream("watch forbidden", {"create_request": {"key": b64("k")}}, 1)
    session.call("auth/user/list forbidden")
    session.headers = ["Authorization: wrong.1"]
    session.call("kv/range wrong token", key)

    session.headers = []
    session.headers = [f"Authorization: {session.call('auth/authenticate root', root)['token']}"]
    for path, body in [
        ("status", {}),
        ("user/list", {}),
        ("user/get", {"name": "app"}),
        ("user/get missing", {"name": "none"}),
        ("role/list", {}),
        ("role/get", {"role": "app"}),
        ("role/get root", {"role": "root"}),
        ("user/changepw", app),
        ("role/revoke", {"role": "app", **prefix("app")}),
        ("user/revoke", {"name": "app", "role": "app"}),
        ("role/delete", {"role": "app"}),
        ("user/delete", {"name": "app"}),
        ("disable", {}),
    ]:
        session.call(f"auth/{path}", body)


def observe(name, *program):
    url, peer_url = (f"http://{HOST}:{port}" for port in (PORT, PEER_PORT))
    flags = [f"--data-dir={name}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    flags += [f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"]
    flags += [f"--initial-cluster=default={peer_url}"]
    session = Session()
    with Member(name, int(PORT), [*program, *flags], Path(f"{name}.log")) as member:
        member.wait_ready()
        for part in probes, keys, watches, leases, maintenance, authentication:
            part(session)
    return session.responses


def differences(etcd, raftkv):
    for name, expected in etcd.items():
        actual = raftkv[name]
        for aspect in {**expected, **actual}:
            values = [json.dumps(aspects[aspect]) if aspect in aspects else "none" for aspects in (expected, actual)]
            # The list of a message's fields already shows those that only one server has.
            if values[0] != values[1] and not (aspect.startswith("message 0.") and "none" in values):
                yield f"{name}: {aspect}: etcd {values[0][:200]}, raftkv {values[1][:200]}"


def main():
    etcd = observe("etcd", ETCD)
    found = list(differences(etcd, observe("raftkv", RAFTKV, "etcd")))
    Path("differences.txt").write_text("".join(f"{line}\n" for line in found))
    failures = [line for line in found if not any(re.search(pattern, line) for pattern in KNOWN)]
    unused = [pattern for pattern in KNOWN if not any(re.search(pattern, line) for line in found)]
    failures += [f"no longer occurs: {pattern}" for pattern in unused]
    if failures:
        sys.exit("\n".join(failures))
    print(f"{len(etcd)} responses have only the known differences")


main()
