"""Durations and clocks."""

import math
import time
from datetime import timedelta

Duration = float | timedelta


def seconds(name: str, duration: Duration, *, may_be_zero: bool = False) -> float:
    """Checks the argument `name`, and returns it in seconds."""
    value = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {duration!r}")
    if not (0 < value < math.inf or (may_be_zero and value == 0)):
        raise ValueError(f"{name} must be positive and finite, not {duration!r}")
    return value


def milliseconds(duration_seconds: float) -> str:
    """Formats a duration for the HTTP API. It rounds up, because 0 has a meaning of its own."""
    return f"{math.ceil(duration_seconds * 1000)}ms"


class Stopwatch:
    """Measures time as the cluster sees it pass.

    The monotonic clock stands still while the machine is suspended, and the system clock can be set
    back, so the one that has advanced further counts.
    """

    def __init__(self) -> None:
        self._monotonic = time.monotonic()
        self._system = time.time()

    def elapsed(self) -> float:
        return max(time.monotonic() - self._monotonic, time.time() - self._system)
