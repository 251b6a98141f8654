"""Clusters of raftkv and of etcd on loopback, and the empty server. Starts and stops them, finds
their leader, and reads their costs from the kernel and from their metrics. Their data is in
target/bench/."""

import base64
import json
import os
import shutil
import signal
import ssl
import subprocess
import time
import urllib.request
from pathlib import Path

from support.members import Failed, Member, free_port_block, wait_for

HOME = Path("target/bench")
# Servers are idle if they use less than this share of a CPU for this time.
IDLE_SHARE = 0.15
IDLE_SECONDS = 0.5
# The distance from a node's client port to its peer port, and to the one behind a proxy.
PEER_PORT_OFFSET = 50
PROXIED_PORT_OFFSET = 75


class Cluster:
    """The nodes of one system. Subclasses implement what differs between systems."""

    scheme = "http"

    def __init__(self, nodes):
        self.nodes = nodes
        self.proxy = None

    def slow_down(self, sync_millis):
        """Makes each sync of the nodes slower. Call it before they start."""
        if not shutil.which("strace"):
            raise Failed("a slow disk needs strace")
        calls = "fsync,fdatasync"
        for node in self.nodes:
            # With --daemonize, the server stays the child process.
            tracer = ["strace", "--daemonize", "--follow-forks", "--seccomp-bpf", "--output=/dev/null"]
            node.command[:0] = [*tracer, f"--trace={calls}", f"--inject={calls}:delay_exit={sync_millis}ms"]

    def separate(self, link_command):
        """Routes the traffic between the nodes through a proxy. Call it before they start."""
        links = []
        for node in self.nodes:
            listen = node.proxied_address()
            links.append(f"127.0.0.1:{node.port + PEER_PORT_OFFSET}={listen}")
            self.listen_for_peers(node, listen)
        self.proxy = Node(f"{self.name}-links", None, [*link_command, *links])
        self.proxy.start()

    def start(self, *indexes):
        """Starts the nodes at `indexes`. Without `indexes`, deletes the data of all nodes and
        starts them."""
        if not indexes:
            for node in self.nodes:
                shutil.rmtree(node.dir, ignore_errors=True)
                node.log.unlink(missing_ok=True)
        for index in indexes or range(len(self.nodes)):
            self.nodes[index].start()

    def start_ready(self):
        """Starts all nodes without data. Returns the cluster when it serves requests."""
        self.start()
        for node in self.nodes:
            self.wait_ready(node)
        self.leader()
        return self

    def wait_ready(self, node):
        node.wait_for(f"{node.name} is ready", lambda: self.is_ready(node))

    def wait_idle(self):
        """Waits until the work after a bulk load is done, for example snapshots."""

        def is_idle():
            before = self.cpu_cost()["cpu"]
            time.sleep(IDLE_SECONDS)
            return self.cpu_cost()["cpu"] - before < IDLE_SHARE * IDLE_SECONDS

        wait_for(f"{self.name} is idle", is_idle, seconds=600)

    def stop(self):
        """Kills the nodes and deletes their data. A graceful shutdown of etcd takes seconds."""
        for node in self.nodes:
            node.stop()
        for node in self.nodes:
            shutil.rmtree(node.dir, ignore_errors=True)
        if self.proxy:
            self.proxy.stop(signal.SIGTERM)

    def leader(self):
        """Returns the leader when all running nodes agree on it."""

        def agreed():
            leaders = {self.leader_of(node) for node in self.nodes if node.is_running()}
            return leaders.pop() if len(leaders) == 1 and None not in leaders else None

        return wait_for("the nodes agree on a leader", agreed)

    def cost(self):
        """Returns the costs of all nodes since they started. The cost of a load is the difference
        of two calls."""
        return self.cpu_cost() | {
            "written": written_bytes(),
            "syncs": sum(self.syncs(node) for node in self.nodes if node.is_running()),
        }

    def cpu_cost(self):
        """Returns a part of `cost` without sending a request, which would distort a light load."""
        running = [node for node in self.nodes if node.is_running()]
        return {
            "cpu": sum(node.cpu_seconds() for node in running),
            "switches": sum(node.context_switches() for node in running),
        }

    def peak_bytes(self):
        return max(node.memory_bytes("VmHWM") for node in self.nodes if node.is_running())

    def write(self, node, key, timeout):
        """Returns whether the node acknowledged a write."""
        return node.request(f"/{key}", b"v", "PUT", timeout)[0] == 204

    def compact(self):
        """Deletes old data, if the system does not do that by itself."""


class Raftkv(Cluster):
    """raftkv with its default settings.

    The command lines come from scripts/cluster, but the nodes are child processes, like those of
    etcd. Otherwise the time of a start would include the script's own."""

    name = program = "raftkv"

    def __init__(self, binary, count, node_prefix=name):
        port = free_port_block()
        ids = range(1, count + 1)
        endpoints = ",".join(f"{self.scheme}://127.0.0.1:{port + id}" for id in ids)
        peers = ",".join(f"{self.scheme}://127.0.0.1:{port + PEER_PORT_OFFSET + id}" for id in ids)
        script = ["scripts/cluster", "--dir", HOME / node_prefix, "--cluster", peers, "--endpoints", endpoints]
        nodes = []
        for id in ids:
            command = run(*script, "command", id, env=os.environ | {"RAFTKV_BIN": binary}).splitlines()
            nodes.append(Node(f"{node_prefix}/raftkv-{id}", port + id, command))
        super().__init__(nodes)

    def load_flags(self, clients):
        return ["--protocol", "http", "--connections", str(clients)]

    def listen_for_peers(self, node, address):
        node.command += ["--listen-peer", address]

    def set_quota(self, quota_bytes):
        for node in self.nodes:
            node.command += ["--quota-bytes", str(quota_bytes)]

    def voters(self, node):
        """Returns the number of voters that a node knows."""
        members = json.loads(node.request("/v1/members")[1])["members"]
        return sum(member["votes"] for member in members)

    def is_ready(self, node):
        return node.is_ready()

    def status(self, node):
        return json.loads(node.request("/status")[1])

    def leader_of(self, node):
        leader = self.status(node)["leader"]
        return self.nodes[leader - 1] if leader else None

    def applied(self, node):
        return self.status(node)["applied"]

    def term(self, node):
        return self.status(node)["term"]

    def syncs(self, node):
        return node.metric("raftkv_wal_fsync_seconds_count")

    def received_bytes(self, node):
        """Returns what a node has received from its peers since it started, including snapshots."""
        return node.metric("raftkv_peer_received_bytes_total") + node.metric("raftkv_peer_snapshot_received_bytes_total")


class RaftkvGrpc(Raftkv):
    """raftkv with etcd clients."""

    def load_flags(self, clients):
        return grpc_flags(clients)


class Previous(Raftkv):
    """Another build of raftkv, from --previous."""

    name = program = "previous"

    def __init__(self, binary, count, node_prefix=name):
        super().__init__(binary, count, node_prefix)


class PreviousGrpc(Previous, RaftkvGrpc):
    """The same with etcd clients."""


def grpc_flags(clients):
    connections = min(clients, 4)
    return ["--protocol", "etcd", "--connections", str(connections), "--pipeline", str(clients // connections)]


class Etcd(Cluster):
    """etcd with its default settings, except for less logging and a quota for a large state.
    Clients use gRPC, its fastest interface, and share four connections, as in etcd's own
    benchmark."""

    name = program = "etcd"

    def __init__(self, binary, count, node_prefix=name):
        port = free_port_block()
        peer_port = port + PEER_PORT_OFFSET
        members = ",".join(f"n{id}={self.scheme}://127.0.0.1:{peer_port + id}" for id in range(1, count + 1))
        nodes = []
        for id in range(1, count + 1):
            client, peer = (f"{self.scheme}://127.0.0.1:{port + offset + id}" for offset in (0, PEER_PORT_OFFSET))
            command = [binary, "--name", f"n{id}", "--listen-client-urls", client, "--advertise-client-urls", client]
            command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            command += ["--initial-cluster", members, "--initial-cluster-state", "new"]
            command += ["--quota-backend-bytes", str(8 << 30), "--logger", "zap", "--log-level", "error"]
            node = Node(f"{node_prefix}-{id}", port + id, command)
            node.command += ["--data-dir", str(node.dir)]
            nodes.append(node)
        super().__init__(nodes)

    def load_flags(self, clients):
        return grpc_flags(clients)

    def listen_for_peers(self, node, address):
        node.command[node.command.index("--listen-peer-urls") + 1] = f"{self.scheme}://{address}"

    def set_quota(self, quota_bytes):
        for node in self.nodes:
            node.command[node.command.index("--quota-backend-bytes") + 1] = str(quota_bytes)

    def voters(self, node):
        members = json.loads(node.request("/v3/cluster/member/list", b"{}")[1])["members"]
        return sum(not member.get("isLearner") for member in members)

    def is_ready(self, node):
        return json.loads(node.request("/health")[1])["health"] == "true"

    def status(self, node):
        return json.loads(node.request("/v3/maintenance/status", b"{}")[1])

    def leader_of(self, node):
        leader = self.status(node).get("leader")
        ids = {self.status(other)["header"]["member_id"]: other for other in self.nodes if other.is_running()}
        return ids.get(leader)

    def applied(self, node):
        return int(self.status(node)["raftAppliedIndex"])

    def term(self, node):
        return int(self.status(node)["raftTerm"])

    def syncs(self, node):
        log = node.metric("etcd_disk_wal_fsync_duration_seconds_count")
        return log + node.metric("etcd_disk_backend_commit_duration_seconds_count")

    def received_bytes(self, node):
        return node.metric("etcd_network_peer_received_bytes_total")

    def write(self, node, key, timeout):
        encoded = [base64.b64encode(text).decode() for text in (key.encode(), b"v")]
        body = json.dumps({"key": encoded[0], "value": encoded[1]})
        return node.request("/v3/kv/put", body.encode(), "POST", timeout)[0] == 200

    def compact(self):
        """Deletes old revisions, which etcd operators do regularly."""
        node = self.leader()
        revision = int(self.status(node)["header"]["revision"])
        body = json.dumps({"revision": str(revision), "physical": True})
        node.request("/v3/kv/compaction", body.encode(), timeout=600)


class CompactingEtcd(Etcd):
    """etcd with auto-compaction, which is off by default. The retention suits a run of seconds."""

    name = "compacting etcd"

    def __init__(self, binary, count):
        super().__init__(binary, count)
        for node in self.nodes:
            node.command += ["--auto-compaction-retention", "1s"]


class EmptyServer(Cluster):
    """The floor of a request: an HTTP server that stores nothing. It is always one node."""

    name, program = "empty server", "floors"

    def __init__(self, binary):
        port = free_port_block()
        super().__init__([Node("empty-server", port, [binary, "serve", f"127.0.0.1:{port}"])])

    def load_flags(self, clients):
        return ["--protocol", "plain", "--connections", str(clients)]

    def is_ready(self, node):
        return node.request("/")[0] == 200

    def leader(self):
        return self.nodes[0]

    def syncs(self, _node):
        return 0


class ApiServer:
    """A Kubernetes API server that keeps its objects in a cluster."""

    TOKEN = "token"

    def __init__(self, binary, cluster):
        self.node = Node("api-server", free_port_block(), [])
        home = self.node.dir
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)
        key = home / "key.pem"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        (home / "tokens.csv").write_text(f"{self.TOKEN},admin,admin,system:masters\n")
        self.node.command = [
            binary,
            "--etcd-servers=" + ",".join(f"http://127.0.0.1:{node.port}" for node in cluster.nodes),
            "--bind-address=127.0.0.1",
            f"--secure-port={self.node.port}",
            f"--cert-dir={home}",
            f"--token-auth-file={home}/tokens.csv",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://localhost",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--authorization-mode=RBAC",
            # A loopback address is rejected here. This address is never used.
            "--advertise-address=192.0.2.1",
            "--endpoint-reconciler-type=none",
            # Make the store the only bottleneck.
            "--enable-priority-and-fairness=false",
            "--max-requests-inflight=0",
            "--max-mutating-requests-inflight=0",
        ]

    @property
    def url(self):
        return f"https://127.0.0.1:{self.node.port}"

    def start_ready(self):
        self.node.start()
        request = urllib.request.Request(f"{self.url}/readyz", headers={"Authorization": f"Bearer {self.TOKEN}"})
        # The certificate is self-signed.
        context = ssl._create_unverified_context()
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        direct = urllib.request.build_opener(*handlers)
        wait_for("kube-apiserver is ready", lambda: direct.open(request, timeout=5).read())
        return self

    def stop(self):
        self.node.stop()


class Node(Member):
    """A server with its data directory in HOME, and its log file next to that."""

    def __init__(self, name, port, command):
        self.dir = HOME / name
        super().__init__(name, port, command, self.dir.with_suffix(".log"))

    def proxied_address(self):
        """Returns where the node listens for its peers after `Cluster.separate`."""
        return f"127.0.0.1:{self.port + PROXIED_PORT_OFFSET}"

    def disk_bytes(self):
        return sum(path.stat().st_blocks * 512 for path in self.dir.rglob("*") if path.is_file())


def run(*arguments, env=None):
    """Returns the output of a command."""
    command = [str(argument) for argument in arguments]
    done = subprocess.run(command, capture_output=True, text=True, env=env)
    if done.returncode != 0:
        raise Failed(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


def written_bytes():
    """Returns the bytes that all processes have written to the disk of HOME, or None if the kernel
    does not count them.

    `write_bytes` in /proc/PID/io is unsuitable: for each changed byte, it counts the whole
    folio of the page cache, which can be megabytes."""
    device = HOME.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(stat.read_text().split()[6]) * 512 if stat.exists() else None
