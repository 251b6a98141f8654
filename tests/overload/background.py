"""Runs work beside a step, and waits for conditions."""

import contextlib
import multiprocessing
import os
import threading
import time

from support.members import Failed

from .member import DEADLINE_SECONDS

CONDITION_POLL_SECONDS = 0.05


def wait_for(condition, subject):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"gave up waiting for {subject} after {DEADLINE_SECONDS} s")
        time.sleep(CONDITION_POLL_SECONDS)


class Background(threading.Thread):
    """Runs an endless generator during a `with` block. `progress` is the sum of what it yields."""

    def __init__(self, name, work):
        super().__init__(name=name, daemon=True)
        self.work = work
        self.progress = 0
        self.is_stopping = False
        self.error = None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, error_type, *_):
        self.is_stopping = True
        if not error_type:
            self.join()
            self.check()

    def run(self):
        try:
            with contextlib.closing(self.work):
                while not self.is_stopping:
                    self.progress += next(self.work)
        except Exception as error:
            self.error = error

    def check(self):
        if self.error:
            reason = self.error if isinstance(self.error, Failed) else repr(self.error)
            raise Failed(f"{self.name}: {reason}")

    def continue_until(self, condition):
        """Waits for a condition, and fails if the work makes no progress within the deadline."""
        while not condition():
            self.wait_for_progress()

    def advance_to(self, progress):
        self.continue_until(lambda: self.progress >= progress)

    def wait_for_progress(self):
        before = self.progress
        wait_for(lambda: self.error or self.progress > before, self.name)
        self.check()


@contextlib.contextmanager
def cpu_hog():
    """Runs one busy process per core, which delays the members' background threads."""
    context = multiprocessing.get_context("spawn")
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            process = context.Process(target=spin, args=(os.getpid(),), daemon=True)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        yield


def spin(parent_pid):
    while os.getppid() == parent_pid:
        pass
