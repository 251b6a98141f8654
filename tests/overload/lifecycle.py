"""Takes members with a full store through restarts, catch-ups, snapshots and backups.

A member that is short of memory may abort a snapshot, a transfer or a backup. So each of them gets
its chance during overwrites, and must succeed at the latest after these have stopped.
"""

import contextlib
import json
import signal
import subprocess
import time

from support.members import CONNECTION_ERRORS, Failed

from .background import wait_for
from .honest import Http
from .limit import MIB
from .workload import Download, Outage, Target

# How long overwrites continue for a catch-up or a scheduled backup that does not finish.
OVERWRITE_SECONDS_MAX = 6
# More than a leader can queue for a suspended follower, in its outbox and in the sockets.
IN_FLIGHT_BYTES = 48 * MIB
LOG_STEP_BYTES = 16 * MIB

LAST_BACKUP = "raftkv_backup_last_success_timestamp_seconds"
APPLIED = "raftkv_raft_applied_index"
RECEIVED = "raftkv_peer_snapshot_received_bytes_total"


class Lifecycle:
    """The operator's side of a run. It adds what is worth reporting to `run.counts`."""

    def __init__(self, run, dataset):
        self.run = run
        self.dataset = dataset
        self.leader = run.members[0]
        self.memory_bytes = self.leader.limit.size_bytes

    def prepare_target(self):
        """Makes the backup target unreachable, if the plan says so."""
        if self.run.plan.target != Target.UNREACHABLE:
            return
        # The journal starts with the first backup.
        wait_for(lambda: self.leader.metric(LAST_BACKUP), "the first backup")
        link = self.run.directory / "unmounted"
        link.symlink_to("/dev/null")
        link.replace(self.run.directory / "mount")

    def fill(self, value_bytes):
        """Fills the store, its history and its journal. Returns the keys."""
        self.dataset.clear()
        keys = self.dataset.fill(value_bytes)
        self.fill_history(keys)
        return keys

    def fill_history(self, keys):
        """Overwrites keys until the history has turned over, and an unarchived journal is full."""
        revision = int(self.leader.metric("raftkv_store_revision"))

        def is_full():
            if self.run.plan.target == Target.UNREACHABLE and not self.is_journal_full():
                return False
            return self.dataset.is_compacted(revision)

        with self.dataset.overwriting(keys, is_scattered=False) as writer:
            writer.continue_until(lambda: is_full() or writer.progress > 2 * self.memory_bytes)
        wait_for(is_full, "a full history and journal")

    def is_journal_full(self):
        # The journal stops at 32 MiB or more, and keeps its records.
        has_records = self.leader.metric("raftkv_backup_unarchived_bytes") > 16 * MIB
        return has_records and self.leader.metric("raftkv_backup_gap")

    def restart(self, step):
        self.restart_leader(self.fill(step.value_bytes), step.outage)

    def restart_leader(self, keys, outage):
        leader = self.leader
        revision = leader.metric("raftkv_store_revision")
        with contextlib.ExitStack() as stack:
            for client in self.run.clients:
                stack.enter_context(client.disconnected())
            leader.shut_down(outage.value)
            leader.start()
            leader.call("GET", "/readyz")
            wait_for(lambda: leader.metric("raftkv_raft_is_leader"), "member 1 to lead again")
        self.dataset.check_count(leader)
        if (found := leader.metric("raftkv_store_revision")) < revision:
            raise Failed(f"the restart went back from revision {revision:.0f} to {found:.0f}")
        with self.dataset.overwriting(keys) as writer:
            writer.advance_to(keys.size_bytes // 10)

    def catch_up(self, step):
        keys = self.fill(step.value_bytes)
        follower = self.run.members[-1]
        self.wait_until_caught_up(follower)
        if step.outage == Outage.SUSPENSION:
            received_bytes = follower.metric(RECEIVED)
            follower.process.send_signal(signal.SIGSTOP)
        else:
            received_bytes = 0
            follower.shut_down(step.outage.value)

        if step.outage == Outage.SUSPENSION:
            self.dataset.grow_log(IN_FLIGHT_BYTES)
        self.compact_log()
        with self.dataset.overwriting(keys) as writer:
            index = self.leader.metric(APPLIED)
            if step.outage == Outage.SUSPENSION:
                follower.process.send_signal(signal.SIGCONT)
            else:
                follower.start()
                follower.call("GET", "/livez")
            self.overwrite_until(writer, lambda: follower.metric(APPLIED) >= index, "catch-ups")
        self.wait_until_caught_up(follower)
        if follower.metric(RECEIVED) - received_bytes < len(keys) * keys.value_bytes:
            raise Failed("the follower caught up without a snapshot")

    def compact_log(self):
        """Writes until the leader has dropped all entries so far, from its memory and its WAL."""
        self.dataset.grow_log(LOG_STEP_BYTES)
        index = self.leader.metric(APPLIED)

        def is_done():
            return self.status()["snapshot"]["log_from"] > index

        # That needs a snapshot, which is due after a log of up to twice the memory.
        for _ in range(4 * self.memory_bytes // LOG_STEP_BYTES):
            self.dataset.grow_log(LOG_STEP_BYTES)
            if is_done():
                return
        wait_for(is_done, "a compaction of the log")

    def wait_until_caught_up(self, follower):
        index = self.leader.metric(APPLIED)
        wait_for(lambda: follower.metric(APPLIED) >= index, "the follower")
        self.dataset.check_count(follower)

    def overwrite_until(self, writer, is_done, subject):
        end = time.monotonic() + OVERWRITE_SECONDS_MAX
        writer.continue_until(lambda: is_done() or time.monotonic() > end)
        self.run.counts[f"{subject} that outlasted the overwrites"] += not is_done()

    def snapshot(self, step):
        keys = self.fill(step.value_bytes)
        index = self.leader.metric(APPLIED)

        def is_done():
            return self.status()["snapshot"]["index"] > index

        # A snapshot is due after four times the size of the last one, which is half of the memory.
        with self.dataset.overwriting(keys) as writer:
            # Tiny values alone would take minutes to write that much log.
            for _ in range(3 * self.memory_bytes // LOG_STEP_BYTES):
                self.dataset.grow_log(LOG_STEP_BYTES)
                writer.check()
                if is_done():
                    break
            self.run.counts["snapshots that outlasted the overwrites"] += not is_done()
        wait_for(is_done, "a snapshot")

    def back_up(self, step):
        keys = self.fill(step.value_bytes)
        if self.run.plan.target == Target.HEALTHY:
            self.wait_for_scheduled_backup(keys)

        with self.dataset.overwriting(keys) as writer:
            error = self.download(step.download, writer)
        self.run.counts["downloads during overwrites"] += 1
        self.run.counts["aborted downloads"] += bool(error)
        if error and (error := self.download(Download.FAST, None)):
            raise Failed(f"a download failed without overwrites: {error!r}")
        self.check_download(keys)

    def wait_for_scheduled_backup(self, keys):
        revision = self.leader.metric("raftkv_store_revision")

        def is_done():
            last = self.status()["backup"].get("last")
            return last and last["revision"] > revision

        with self.dataset.overwriting(keys) as writer:
            self.overwrite_until(writer, is_done, "scheduled backups")
        wait_for(is_done, "a scheduled backup")

    def download(self, pace, writer):
        """Saves a backup. Returns the error if the member aborts the download."""
        with self.connect_as_root() as http, open(self.run.directory / "download", "wb") as file:
            response = self.dataset.retry(http.request, "GET", "/v1/backup")
            began_at = writer.progress if writer else 0
            if pace == Download.STALLED:
                writer.advance_to(began_at + 1.5 * self.dataset.stored_bytes)
            while True:
                try:
                    chunk = response.read(MIB)
                except CONNECTION_ERRORS as error:
                    return error
                if not chunk:
                    return None
                file.write(chunk)
                if pace == Download.SLOW:
                    writer.advance_to(began_at + 2 * file.tell())

    def check_download(self, keys):
        path = self.run.directory / "download"
        if (size_bytes := path.stat().st_size) < len(keys) * keys.value_bytes:
            raise Failed(f"the download ended without an error after {size_bytes:,} bytes")
        result = subprocess.run([self.run.binary, "inspect", path], capture_output=True, text=True)
        if result.returncode:
            raise Failed(f"the downloaded backup is invalid: {result.stderr.strip()}")

    def status(self):
        with self.connect_as_root() as http:
            return json.load(self.dataset.retry(http.request, "GET", "/status"))

    def connect_as_root(self):
        leader = self.leader
        return contextlib.closing(Http(leader.endpoint, leader.root_token, leader.tls))
