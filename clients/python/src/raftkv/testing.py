"""Starts an empty raftkv member for a test."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass(frozen=True)
class Member:
    url: str
    redis_address: str
    pid: int


@contextmanager
def temporary_member(*flags: str, program: str = "raftkv") -> Iterator[Member]:
    """Runs `raftkv --temporary` with these flags. The member and its data end with the block."""
    command = [program, "--temporary", *flags]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            if not line:
                raise RuntimeError(f"{program} did not start; see its log on stderr")
            ready = json.loads(line)
            yield Member(ready["client_url"], ready["redis_address"], ready["pid"])
        finally:
            process.terminate()
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                # The test may have frozen the member.
                process.kill()
