#!/usr/bin/env python3
"""Deletes nine in ten values, and compares the member's memory with that after a restart. It also
compares the write latency during the defragmentation with that after it. It needs Linux.

  cargo build --release && benches/defragmentation.py target/release/raftkv --value-bytes 100

Further arguments go to the member. A bare fdatasync follows each write, so that a stall of the disk
is not mistaken for one of the member.
"""

import argparse
import contextlib
import json
import os
import random
import re
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from urllib.request import Request, urlopen

KEY_OVERHEAD_BYTES = 110
WAIT_SECONDS = 30
SETTLE_SECONDS = 8


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class Member:
    def __init__(self, command, directory):
        self.port, self.redis_port = free_port(), free_port()
        self.command = [*command, f"--data-dir={directory}/data", f"--port={self.port}"]
        self.command += [f"--cluster=http://127.0.0.1:{free_port()}", "--id=1"]
        self.command += [f"--listen-redis=127.0.0.1:{self.redis_port}"]

    def __enter__(self):
        self.process = subprocess.Popen(self.command, stderr=subprocess.DEVNULL)
        while self.process.poll() is None:
            with contextlib.suppress(OSError):
                self.http("GET", "/readyz")
                self.redis = socket.create_connection(("127.0.0.1", self.redis_port)).makefile("rwb")
                return self
            time.sleep(0.1)
        raise SystemExit(f"the member did not start: {' '.join(self.command)}")

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def http(self, method, path):
        return urlopen(Request(f"http://127.0.0.1:{self.port}{path}", method=method)).read().decode()

    def write(self, *words):
        encoded = (b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
        self.redis.write(b"*%d\r\n" % len(words) + b"".join(encoded))
        self.redis.flush()
        reply = self.redis.readline()
        assert reply == b"+OK\r\n", reply

    def passes(self):
        return re.findall(r"^raftkv_memory_defragmentations_total .*", self.http("GET", "/metrics"), re.M)

    def resident_mib(self):
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(r"VmRSS:\s*(\d+)", status)[1]) >> 10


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
        member = Member([options.binary, *flags], directory)
        with member:
            fill(member, options.mebibytes << 20, options.value_bytes)
            print(f"full: {member.resident_mib()} MiB")
            member.http("DELETE", "/v1/kv?prefix=deleted/")
            # This write drops the deleted values from the history.
            member.write(b"SET", b"probe", b"1")
            measure_writes(member, file, "until the first pass has ended", WAIT_SECONDS)
            time.sleep(SETTLE_SECONDS)
            print(f"{SETTLE_SECONDS} s later: {member.resident_mib()} MiB")
            measure_writes(member, file, "afterwards", 3)
            print("status:", json.loads(member.http("GET", "/status")).get("memory"))
        with member:
            time.sleep(SETTLE_SECONDS)
            print(f"after a restart: {member.resident_mib()} MiB")


if __name__ == "__main__":
    main()
