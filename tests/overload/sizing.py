"""Checks that one member holds the data that "Size a machine" in docs/operations.md promises."""

import re
import time
from dataclasses import dataclass

from support.members import CONNECTION_ERRORS, Failed

from .dataset import KEY_BYTES, OVERWRITE_ROOM_BYTES, Dataset
from .honest import Unavailable
from .lifecycle import Lifecycle
from .limit import MIB, parse_size
from .mix import Security
from .run import Run
from .workload import Outage, Target

MEMORY_BYTES_MAX = 2048 * MIB
VALUE_SIZES = (8, 4096, MIB)


@dataclass(frozen=True)
class Case:
    """A row of the table with one value size. `overhead_bytes` is the documented size per key."""

    memory_bytes: int
    data_bytes: int
    overhead_bytes: int
    value_bytes: int

    security = Security.OFF
    target = Target.UNREACHABLE

    @property
    def key_count(self):
        return self.data_bytes // (KEY_BYTES + self.value_bytes + self.overhead_bytes)

    def __str__(self):
        return (
            f"{self.memory_bytes // MIB} MiB with {self.data_bytes // MIB} MiB of data: "
            f"{self.key_count:,} values of {self.value_bytes} bytes"
        )


def read_cases(page, memory_bytes):
    """Returns the cases of one row, or those of all rows up to 2 GiB without `memory_bytes`."""
    section = page.read_text().partition("## Size a machine\n")[2].partition("\n## ")[0]
    overhead = re.search(r"(\d+)\s+bytes\s+per\s+key", section)
    if not overhead:
        raise SystemExit(f'"Size a machine" in {page} does not give the "bytes per key"')
    cases = []
    for row in re.findall(r"^\| ([\d.]+ [MG]iB) \| ([\d.]+ [MG]iB) \|", section, re.MULTILINE):
        memory, data = map(parse_size, row)
        is_selected = memory == memory_bytes if memory_bytes else memory <= MEMORY_BYTES_MAX
        if is_selected:
            cases += [Case(memory, data, int(overhead[1]), size) for size in VALUE_SIZES]
    if not cases:
        raise SystemExit(f'"Size a machine" in {page} has no such row; check --memory')
    return cases


class SizingRun(Run):
    """Runs one case with the default flags. No other client takes a part of the quota."""

    def __init__(self, case):
        name = f"sizing-{case.memory_bytes // MIB}-{case.value_bytes}"
        super().__init__(case, name, case.memory_bytes, member_count=1)
        self.arguments = "--sizing"

    def flags(self):
        return [self.create_backup_target()]

    def run_clients(self):
        member = self.members[0]
        began = time.monotonic()
        try:
            for step in self.perform_steps():
                member.check()
                peak, seconds = member.take_step_peak_bytes() / MIB, time.monotonic() - began
                print(f"  - {step}: peak of {peak:.0f} MiB, {seconds:.0f} s", flush=True)
                began = time.monotonic()
        except (Unavailable, *CONNECTION_ERRORS) as error:
            member.check()
            raise Failed(repr(error)) from error

    def perform_steps(self):
        """Yields the name of each step after it has finished."""
        case = self.plan
        dataset = Dataset(self.members[0], None, case.data_bytes)
        lifecycle = Lifecycle(self, dataset)
        lifecycle.prepare_target()

        keys = dataset.add(case.key_count, case.value_bytes)
        dataset.check_count(dataset.leader)
        yield "load"

        # A twentieth is more than the rounding in the documentation leaves free.
        count = len(keys) // 20
        dataset.delete(keys[:count])
        added = dataset.add(count, case.value_bytes)
        yield "replace 5 % of the keys"

        dataset.delete(added[: OVERWRITE_ROOM_BYTES // added.entry_bytes])
        lifecycle.fill_history(keys[count:])
        yield "overwrite"

        lifecycle.restart_leader(keys[count:], Outage.SHUTDOWN)
        yield "restart"

        dataset.clear()
        # The history drops a large deletion only at a later write.
        dataset.add(count, case.value_bytes)
        yield "delete everything"
