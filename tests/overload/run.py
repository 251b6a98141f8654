"""Runs one seed against new members, and checks the property."""

import contextlib
import tempfile
import time
from collections import Counter
from pathlib import Path

from support.members import Failed

from .application import Application
from .background import cpu_hog
from .honest import Client, Http, Kind, Redis, Watch
from .limit import MIB
from .load import Load
from .member import DEADLINE_SECONDS, POLL_SECONDS, start_members
from .mix import Security
from .workload import Target

# Each honest client must finish this many rounds after the load has had half its time to build up.
ROUNDS_MIN = 3

# Longer than the deadline of a request, whose failure has the more precise message.
PHASE_SECONDS_MAX = 2 * DEADLINE_SECONDS


class Run:
    """The members and the honest clients of one `plan`: a mix, a workload or a sizing case."""

    def __init__(self, plan, name, memory_bytes, member_count):
        self.plan = plan
        self.name = name
        # The command-line arguments that replay the run.
        self.arguments = name
        self.memory_bytes = memory_bytes
        self.member_count = member_count
        self.has_users = plan.security != Security.OFF
        self.members = []
        self.clients = []
        self.loads = []
        self.binary = None
        self.directory = None
        self.counts = Counter()
        self.metrics = None
        self.failure = None

    def execute(self, setup):
        with contextlib.ExitStack() as cleanup:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="overload-")))
            cleanup.callback(self.stop)
            self.binary, self.directory = setup.binary, directory
            for member in start_members(setup, self):
                self.members.append(member)
            try:
                self.check_property()
            except Failed as failure:
                self.failure = failure

    def flags(self):
        return ["--wal-segment-bytes=16MiB"]

    def create_backup_target(self):
        """Returns the flag for a target behind the link `mount`, which can break atomically."""
        (self.directory / "volume").mkdir()
        (self.directory / "mount").symlink_to("volume")
        return f"--backup-to={self.directory}/mount/backups"

    def stop(self):
        for client in self.clients:
            client.stopping.set()
        for member in self.members:
            member.stop()
        for client in self.clients:
            client.join()

    def check_property(self):
        for member in self.members:
            member.call("GET", "/readyz")
            if (found := member.metric("raftkv_memory_limit_bytes")) != self.memory_bytes:
                raise Failed(f"member {member.id} assumes a limit of {found:,.0f} bytes")
        self.run_clients()
        self.wait_for_rounds(2, "after the load")
        evictions = self.members[0].metric("raftkv_client_evictions_total")
        charged = self.members[0].metric("raftkv_client_memory_bytes")
        self.metrics = f"{evictions:,.0f} evictions, raftkv_client_memory_bytes {charged:,.0f}"
        self.check()

    def start_clients(self, member, kind, protocols, token, may_reconnect=False):
        for protocol in protocols:
            client = Client(protocol, kind, member.endpoint, token, may_reconnect)
            client.start()
            self.clients.append(client)

    def wait_for_rounds(self, count, phase):
        goals = [client.rounds + count for client in self.clients]
        for client, goal in zip(self.clients, goals):
            problem = f"{client.name} finished fewer than {count} rounds {phase}"
            self.wait_for(lambda client=client, goal=goal: client.rounds >= goal, problem)

    def wait_for(self, condition, problem):
        deadline = time.monotonic() + PHASE_SECONDS_MAX
        while not condition():
            if time.monotonic() > deadline:
                raise Failed(f"{problem} in {PHASE_SECONDS_MAX} s")
            self.monitor_until(time.monotonic() + POLL_SECONDS)

    def monitor_until(self, end):
        while time.monotonic() < end:
            time.sleep(POLL_SECONDS)
            self.check()

    def check(self):
        # The members come first, because their death also fails the clients.
        for part in self.members + self.clients:
            part.check()

    @property
    def margin_bytes(self):
        return self.memory_bytes - max(member.peak_bytes for member in self.members)

    def report(self):
        """Returns the measurements, as lines."""
        slowest = []
        for kind in Kind:
            if times := [client.slowest_seconds for client in self.clients if client.kind == kind]:
                slowest.append(f"{kind.value} {max(times):.2f} s")
        retries = sum(client.retries for client in self.clients)
        lines = sorted(str(load) for load in self.loads)
        lines += [f"{subject}: {count:,}" for subject, count in self.counts.items()]
        lines += map(str, self.members)
        lines.append(f"margin: {self.margin_bytes / MIB:.0f} MiB")
        if slowest:
            lines.append(f"slowest honest request: {', '.join(slowest)}; {retries} retries")
        if self.metrics:
            lines.append(f"after the load: {self.metrics}")
        return lines


class HostileRun(Run):
    def __init__(self, mix, memory_bytes, seconds):
        super().__init__(mix, str(mix.seed), memory_bytes, member_count=1)
        self.arguments += f" --seconds {seconds:g}"
        self.seconds = seconds

    def stop(self):
        for load in self.loads:
            load.stop()
        super().stop()

    def run_clients(self):
        member = self.members[0]
        member.fill(self.plan.is_store_full)
        token, hostile_token = member.add_users() if self.has_users else (None, None)

        # The member can protect only the connections that it knows to be the honest user's.
        self.start_clients(member, Kind.SMALL, [Http, Redis], token, may_reconnect=not token)
        self.start_clients(member, Kind.NEW, [Http], token, may_reconnect=True)
        if self.has_users:
            self.start_clients(member, Kind.SMALL, [Watch], token)
            self.start_clients(member, Kind.LARGE, [Http, Redis], token)
        self.wait_for_rounds(1, "before the load")

        self.apply_load(hostile_token)

        # Without users, a large request waits in the same queue as all the hostile ones.
        if not self.has_users:
            self.start_clients(member, Kind.LARGE, [Http, Redis], token, may_reconnect=True)

    def apply_load(self, token):
        # Groups with an account start first, or the others could keep them from logging in.
        groups = enumerate(self.plan.groups, start=1)
        for number, group in sorted(groups, key=lambda entry: not entry[1].has_account):
            load = Load(number, group, self.members[0].endpoint, token)
            self.loads.append(load)
            self.wait_for(load.has_sent, f"group {number} sent no request")
        began = time.monotonic()
        self.monitor_until(began + self.seconds / 2)
        self.wait_for_rounds(ROUNDS_MIN, "under load")
        self.monitor_until(began + self.seconds)
        # A request that began to hang meanwhile must also finish under load.
        self.wait_for_rounds(1, "under load")
        for load in self.loads:
            load.check()
            load.stop()


class OrdinaryRun(Run):
    def __init__(self, workload, memory_bytes):
        super().__init__(workload, str(workload.seed), memory_bytes, workload.members)

    def flags(self):
        flags = super().flags()
        if self.plan.target != Target.NONE:
            flags += [self.create_backup_target(), "--backup-interval=5s", "--backup-retention=5s"]
        if self.member_count > 1:
            # An election on a busy machine could end the watches.
            flags += ["--election-ticks=50", "--snapshot-log-bytes=16MiB"]
        return flags

    def run_clients(self):
        leader = self.members[0]
        self.wait_for(lambda: leader.metric("raftkv_raft_is_leader"), "member 1 did not lead")
        token = leader.add_users()[0] if self.has_users else None
        if self.has_users and not leader.tls:
            leader.root_token = leader.log_in("root")
        self.start_clients(leader, Kind.SMALL, [Watch, Redis], token)
        # In a cluster, this is the follower that never lags.
        self.start_clients(self.members[len(self.members) // 2], Kind.SMALL, [Http], token)
        self.wait_for_rounds(1, "before the load")

        application = Application(self, token)
        self.loads.append(application)
        with cpu_hog() if self.plan.has_cpu_hog else contextlib.nullcontext():
            application.start()
            # Each of its requests and waits has a deadline.
            while application.is_alive():
                self.monitor_until(time.monotonic() + POLL_SECONDS)
        self.check()
        application.check()
