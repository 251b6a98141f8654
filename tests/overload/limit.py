"""Limits and measures the memory of one member, in the best way that the machine allows.

`used_bytes` returns what a container would count and its kernel could not reclaim. That includes
socket buffers, and excludes the page cache.
"""

import os
import re
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path

from support.members import memory_fields

MIB = 1 << 20
CGROUPS = Path("/sys/fs/cgroup")


def parse_size(text):
    """Returns the bytes of a size such as `256MiB` or `1.3 GiB`."""
    if not (match := re.fullmatch(r"([\d.]+) ?([MG])iB", text)):
        raise ValueError(f"{text} is not a size in MiB or GiB")
    return int(float(match[1]) * {"M": MIB, "G": 1024 * MIB}[match[2]])


def select_limit():
    """Returns a description of the limit, and a function that creates it for one member."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers == "memory":
            parent = CGROUPS / "memory" / path.lstrip("/")
            if os.access(parent, os.W_OK):
                return CgroupV1.DESCRIPTION, partial(CgroupV1, parent)
        elif not controllers:
            # Only the root may have both processes and children with limits. Elsewhere, the members
            # become siblings of this process.
            parent = CGROUPS / Path(path.lstrip("/")).parent
            enabled = parent / "cgroup.subtree_control"
            if os.access(enabled, os.W_OK) and "memory" in enabled.read_text().split():
                return CgroupV2.DESCRIPTION, partial(CgroupV2, parent)
    return NoCgroup.DESCRIPTION, NoCgroup


class Cgroup:
    def __init__(self, parent, size_bytes):
        self.size_bytes = size_bytes
        self.path = Path(tempfile.mkdtemp(prefix="raftkv-overload-", dir=parent))

    def wrap(self, command):
        """Returns the command that starts a member. The member must find the limit itself."""
        return ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', self.path, *command]

    def write(self, name, number):
        (self.path / name).write_text(str(number))

    def read(self, name):
        return int((self.path / name).read_text())

    def sum_fields(self, name, *keys):
        fields = dict(line.split() for line in (self.path / name).read_text().splitlines())
        return sum(int(fields[key]) for key in keys)

    def remove(self):
        self.path.rmdir()


class CgroupV2(Cgroup):
    DESCRIPTION = "cgroup v2"
    NEEDS_WATCHDOG = False

    def __init__(self, parent, size_bytes):
        super().__init__(parent, size_bytes)
        self.write("memory.max", self.size_bytes)
        if (self.path / "memory.swap.max").exists():
            self.write("memory.swap.max", 0)

    def used_bytes(self, _pid, _ports):
        """Returns the bytes of the process, and those of its sockets."""
        kinds = ("anon", "shmem", "kernel_stack", "pagetables", "slab_unreclaimable")
        return self.sum_fields("memory.stat", *kinds), self.sum_fields("memory.stat", "sock")

    def has_killed(self):
        return self.sum_fields("memory.events", "oom_kill") > 0


class CgroupV1(Cgroup):
    DESCRIPTION = "cgroup v1, and a watchdog that adds the sockets"
    NEEDS_WATCHDOG = True

    def __init__(self, parent, size_bytes):
        super().__init__(parent, size_bytes)
        self.write("memory.limit_in_bytes", self.size_bytes)
        self.write("memory.swappiness", 0)
        # Sockets have a separate counter, which runs only after it has been given a limit.
        self.write("memory.kmem.tcp.limit_in_bytes", 1 << 40)

    def used_bytes(self, _pid, _ports):
        process_bytes = self.sum_fields("memory.stat", "rss", "shmem")
        process_bytes += self.read("memory.kmem.usage_in_bytes")
        return process_bytes, self.read("memory.kmem.tcp.usage_in_bytes")

    def has_killed(self):
        return self.sum_fields("memory.oom_control", "oom_kill") > 0


class NoCgroup:
    DESCRIPTION = "a watchdog that adds the sockets, because this user may not create a cgroup"
    NEEDS_WATCHDOG = True

    # Listing thousands of sockets is too expensive for every sample.
    LISTING_SECONDS = 0.25

    def __init__(self, size_bytes):
        self.size_bytes = size_bytes
        self.next_listing = 0

    def wrap(self, command):
        return [*command, f"--memory-bytes={self.size_bytes}"]

    def used_bytes(self, pid, ports):
        socket_bytes = 0
        if time.monotonic() >= self.next_listing:
            socket_bytes = accepted_socket_bytes(ports)
            self.next_listing = time.monotonic() + self.LISTING_SECONDS
        # The fields disappear when the process exits.
        fields = memory_fields(pid)
        return sum(fields.get(name, 0) for name in ("RssAnon", "RssShmem", "VmPTE")), socket_bytes

    def has_killed(self):
        return False

    def remove(self):
        """There is nothing to remove."""


def accepted_socket_bytes(ports):
    condition = " or ".join(f"sport = :{port}" for port in ports)
    total = 0
    for line in subprocess.check_output(["ss", "-HOtnme", condition], text=True).splitlines():
        is_in_backlog = line.startswith(("ESTAB", "CLOSE-WAIT")) and " ino:0 " in line
        queues = re.search(r"skmem:\(r(\d+),.*?,w(\d+)", line)
        if queues and not is_in_backlog:
            total += int(queues[1]) + int(queues[2])
    return total
