#!/usr/bin/env python3
"""Deletes nine in ten values, and compares the member's memory with that after a restart. It also
compares the write latency during the defragmentation with that after it. It needs Linux.

  cargo build --release && benches/defragmentation.py target/release/raftkv --value-bytes 100

Further arguments go to the member. A bare fdatasync follows each write, so that a stall of the disk
is not mistaken for one of the member.
"""

import argparse
import json
import os
import random
import re
import socket
import sys
import tempfile
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))

from support.members import HOST, Failed, Member, free_ports  # noqa: E402

KEY_OVERHEAD_BYTES = 110
WAIT_SECONDS = 30
SETTLE_SECONDS = 8


class RedisMember(Member):
    """A single member, and a Redis connection to it."""

    def __init__(self, command, directory):
        port, peer_port, self.redis_port = free_ports(3)
        command = [*command, f"--data-dir={directory}/data", f"--port={port}", "--id=1"]
        command += [f"--cluster=http://{HOST}:{peer_port}", f"--listen-redis={HOST}:{self.redis_port}"]
        super().__init__("the member", port, command, Path(directory, "member.log"))

    def connect(self):
        self.wait_ready()
        self.redis = socket.create_connection((HOST, self.redis_port)).makefile("rwb")

    def write(self, *words):
        encoded = (b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
        self.redis.write(b"*%d\r\n" % len(words) + b"".join(encoded))
        self.redis.flush()
        reply = self.redis.readline()
        assert reply == b"+OK\r\n", reply

    def passes(self):
        return re.findall(r"^raftkv_memory_defragmentations_total .*", self.call("GET", "/metrics"), re.M)

    def resident_mib(self):
        return self.memory_bytes("VmRSS") >> 20


def fill(member, total_bytes, value_bytes):
    batch = max(1, min(400, 1_000_000 // value_bytes))
    for _ in range(total_bytes // (batch * (value_bytes + KEY_OVERHEAD_BYTES))):
        prefixes = random.choices([b"kept", b"deleted"], [1, 9], k=batch)
        keys = (b"%s/%020x" % (prefix, random.getrandbits(80)) for prefix in prefixes)
        member.write(b"MSET", *(word for key in keys for word in (key, b"v" * value_bytes)))


def measure_writes(member, file, label, seconds):
    """Writes until the next pass is complete, or for this long."""
    writes, syncs = [], []
    passes, start = member.passes(), time.monotonic()
    while time.monotonic() < start + seconds and member.passes() == passes:
        for _ in range(100):
            began = time.perf_counter()
            member.write(b"SET", b"probe", b"1")
            written = time.perf_counter()
            os.pwrite(file.fileno(), b"1", 0)
            os.fdatasync(file)
            writes.append(written - began)
            syncs.append(time.perf_counter() - written)
    print(f"{label} ({time.monotonic() - start:.1f} s): writes {tail(writes)}; fdatasync {tail(syncs)}")


def tail(seconds):
    p99 = sorted(seconds)[len(seconds) * 99 // 100]
    return f"p99 {1000 * p99:.2f} ms, max {1000 * max(seconds):.1f} ms"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--mebibytes", type=int, default=1000, help="the size of the full store")
    parser.add_argument("--value-bytes", type=int, default=1000)
    options, flags = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as directory, open(f"{directory}/control", "wb") as file:
        member = RedisMember([options.binary, *flags], directory)
        with member:
            member.connect()
            fill(member, options.mebibytes << 20, options.value_bytes)
            print(f"full: {member.resident_mib()} MiB")
            member.call("DELETE", "/v1/kv?prefix=deleted/")
            # This write drops the deleted values from the history.
            member.write(b"SET", b"probe", b"1")
            measure_writes(member, file, "until the first pass has ended", WAIT_SECONDS)
            time.sleep(SETTLE_SECONDS)
            print(f"{SETTLE_SECONDS} s later: {member.resident_mib()} MiB")
            measure_writes(member, file, "afterwards", 3)
            print("status:", json.loads(member.call("GET", "/status")).get("memory"))
        with member:
            member.wait_ready()
            time.sleep(SETTLE_SECONDS)
            print(f"after a restart: {member.resident_mib()} MiB")


if __name__ == "__main__":
    try:
        main()
    except Failed as failure:
        sys.exit(str(failure))
