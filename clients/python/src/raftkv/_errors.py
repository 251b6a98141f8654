"""The errors of a call."""

from typing import Literal

Outcome = Literal["not_applied", "unknown"]


class Error(Exception):
    """A failed call.

    `outcome` is "unknown" if a write may have been applied, or may still be. `code` is that of the
    HTTP API, such as "forbidden", and `status` is the HTTP status if there was a response.
    """

    def __init__(self, message: str, code: str = "rejected", status: int | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.status = status
        self.outcome: Outcome = "not_applied"


class Unavailable(Error):
    """No member has served the call in time, but a later call may succeed."""


class Locked(Error):
    """Another client still holds the lock at the end of the wait."""


class Closed(Error):
    """The client has been closed."""

    def __init__(self, message: str = "the client is closed") -> None:
        super().__init__(message, "closed")
