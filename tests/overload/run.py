"""Runs one seed against new members, and checks the property."""

import contextlib
import tempfile
import time
from pathlib import Path

from support.members import Failed

from .application import Application
from .honest import Client, Http, Kind, Redis, Watch
from .limit import LIMIT_BYTES, MIB
from .load import Load
from .member import DEADLINE_SECONDS, POLL_SECONDS, start_members
from .mix import Security

# Each honest client must finish this many rounds after the load has had half its time to build up.
ROUNDS_MIN = 3

# Longer than the deadline of a request, whose failure has the more precise message.
PHASE_SECONDS_MAX = 2 * DEADLINE_SECONDS


class Run:
    """The members and the honest clients of one seed. `plan` is its mix or its workload."""

    def __init__(self, plan, member_count):
        self.plan = plan
        self.member_count = member_count
        self.has_users = plan.security != Security.OFF
        self.members = []
        self.clients = []
        self.loads = []
        self.metrics = None
        self.failure = None

    def execute(self, setup):
        with contextlib.ExitStack() as cleanup:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="overload-")))
            cleanup.callback(self.stop)
            seed, security = self.plan.seed, self.plan.security
            for member in start_members(setup, seed, self.member_count, security, directory):
                self.members.append(member)
            try:
                self.check_property()
            except Failed as failure:
                self.failure = failure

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
            if (found := member.metric("raftkv_memory_limit_bytes")) != LIMIT_BYTES:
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
        return LIMIT_BYTES - max(member.peak_bytes for member in self.members)

    def report(self):
        """Returns the measurements, as lines."""
        slowest = []
        for kind in Kind:
            if times := [client.slowest_seconds for client in self.clients if client.kind == kind]:
                slowest.append(f"{kind.value} {max(times):.2f} s")
        retries = sum(client.retries for client in self.clients)
        lines = sorted(str(load) for load in self.loads)
        lines += map(str, self.members)
        lines.append(f"margin: {self.margin_bytes / MIB:.0f} MiB")
        if slowest:
            lines.append(f"slowest honest request: {', '.join(slowest)}; {retries} retries")
        if self.metrics:
            lines.append(f"after the load: {self.metrics}")
        return lines


class HostileRun(Run):
    def __init__(self, mix, seconds):
        super().__init__(mix, member_count=1)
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
    def __init__(self, workload):
        super().__init__(workload, workload.members)

    def run_clients(self):
        leader = self.members[0]
        self.wait_for(lambda: leader.metric("raftkv_raft_is_leader"), "member 1 did not lead")
        token = leader.add_users()[0] if self.has_users else None
        self.start_clients(leader, Kind.SMALL, [Watch, Redis], token)
        # In a cluster, this is the follower that is never suspended.
        self.start_clients(self.members[len(self.members) // 2], Kind.SMALL, [Http], token)
        self.wait_for_rounds(1, "before the load")

        application = Application(self.plan.steps, self.members, token)
        self.loads.append(application)
        application.start()
        # Each of its requests and waits has a deadline.
        while application.is_alive():
            self.monitor_until(time.monotonic() + POLL_SECONDS)
        self.check()
        application.check()
