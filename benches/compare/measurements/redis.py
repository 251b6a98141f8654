"""raftkv and Redis under the same load: mixed requests on one connection."""

import itertools
import re
import shutil
import socket

from support.members import Failed, free_port_block

from .. import pages
from ..bench import collect
from ..go import run_go
from ..servers import Cluster, Node, Raftkv, run

# The requests that a connection sends in turn. clients/redis.go defines them.
MIXES = ["SET", "SET GET", "MULTI", "SET GET MULTI", "EVALSHA", "SET GET EVALSHA"]
# The time that is added to each sync.
SYNC_MILLIS = (0, 4)
# The distance from a member's client port to its Redis port.
REDIS_PORT_OFFSET = 20


class RaftkvRedis(Raftkv):
    """raftkv with Redis clients."""

    def __init__(self, binary, count, node_prefix=Raftkv.name):
        super().__init__(binary, count, node_prefix)
        for node in self.nodes:
            node.command += ["--listen-redis", f"127.0.0.1:{node.port + REDIS_PORT_OFFSET}"]

    def redis_port(self):
        return self.leader().port + REDIS_PORT_OFFSET


class Redis(Cluster):
    """One Redis server that syncs each write before it replies."""

    name = program = "Redis"

    def __init__(self, binary, node_name="redis"):
        if not binary:
            raise Failed("redis-server is not in PATH: install Redis")
        port = free_port_block()
        node = Node(node_name, port, [binary, "--bind", "127.0.0.1", "--port", str(port), "--save", ""])
        node.command += ["--appendonly", "yes", "--appendfsync", "always", "--dir", str(node.dir)]
        super().__init__([node])

    def start_ready(self):
        node = self.nodes[0]
        shutil.rmtree(node.dir, ignore_errors=True)
        node.dir.mkdir(parents=True)
        node.start()
        self.wait_ready(node)
        return self

    def is_ready(self, node):
        socket.create_connection(("127.0.0.1", node.port)).close()
        return True

    def redis_port(self):
        return self.nodes[0].port


def redis_mixes(bench):
    """Mixed requests on one shared connection, in raftkv and in Redis."""
    text, results = "", {}
    for sync_millis in SYNC_MILLIS:
        clusters = []
        for arguments in ((RaftkvRedis, 3), (Redis,)):
            cluster = bench.create(*arguments)
            if sync_millis:
                cluster.slow_down(sync_millis)
            clusters.append(cluster.start_ready())
        for _, mix, cluster in itertools.product(range(bench.pairs), MIXES, clusters):
            address = f"127.0.0.1:{cluster.redis_port()}"
            values = run_go("clients", f"-duration={bench.seconds / 2}s", "redis", address, *mix.split())
            collect(results, cluster.name, {mix: values["rate"]}, sync_millis)
        bench.stop()
        text += f"\nThe same with {sync_millis} ms more for each sync:\n" if sync_millis else ""
        text += "\n" + pages.compare([(title(mix), mix, "1/s") for mix in MIXES], results, sync_millis)
    version = re.search(r"v=(\S+)", run(bench.programs["Redis"], "--version"))[1]
    setup = f"The leader of three members, and one Redis {version} with `appendfsync always`."
    return f"\n{setup} One connection sends the requests of a row in turn:\n{text}", results


def title(mix):
    return " + ".join(f"`{kind}`" for kind in mix.split())
