"""Builds and runs the Go programs of benches/compare."""

import contextlib
import functools
import json
import subprocess

from support.members import Failed

from .servers import HOME

# The time that a Go client may take. etcd needs ten minutes to list a million objects.
CLIENT_SECONDS_MAX = 1200


@functools.cache
def build_go(name, tool=None):
    """Builds a program of benches/compare, or a tool of etcd that its go.mod lists. Returns its path."""
    program = HOME.resolve() / (tool or name)
    package = f"go.etcd.io/etcd/{tool}/v3" if tool else "."
    subprocess.run(["go", "build", "-C", f"benches/compare/{name}", "-o", str(program), package], check=True)
    return str(program)


def run_go(name, *arguments):
    """Runs a program of benches/compare. Returns the JSON that it prints."""
    done = subprocess.run([build_go(name), *arguments], check=True, stdout=subprocess.PIPE, timeout=CLIENT_SECONDS_MAX)
    return json.loads(done.stdout)


class WarmLoad:
    """A load of benches/compare/clients that keeps warming up until `start`."""

    def __init__(self, process):
        self.process = process

    def start(self):
        print(file=self.process.stdin, flush=True)

    def results(self):
        """Closes the load's input, and waits for its end. Returns the JSON that it prints."""
        output, _ = self.process.communicate(timeout=CLIENT_SECONDS_MAX)
        if self.process.returncode != 0:
            raise Failed(f"{' '.join(self.process.args)} has exited with {self.process.returncode}")
        return json.loads(output)


@contextlib.contextmanager
def warm_up(cluster, *arguments):
    """Runs a load against the running nodes. Yields a `WarmLoad` when it is ready for `start`."""
    endpoints = [f"http://127.0.0.1:{node.port}" for node in cluster.nodes if node.is_running()]
    command = [build_go("clients"), *arguments, *endpoints]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            if not process.stdout.readline():
                raise Failed(f"{' '.join(command)} has failed during its warm-up")
            yield WarmLoad(process)
        finally:
            process.kill()
