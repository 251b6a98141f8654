"""The types of the suite's table, and the function that makes the rows of one request."""

from collections.abc import Callable
from typing import NamedTuple, Optional

from .calls import Call, through_gateway
from .session import CLIENTS, Session

Step = Callable[[Session], None]
# Returns the request with a number.
Request = Callable[[Session, int], Call]


def nothing(_: Session) -> None:
    """The step of a row or a scenario that needs no preparation or further check."""


class Row(NamedTuple):
    """One operation through one interface. Each step measures once, and checks its result."""

    name: str
    ours: Step
    # The same job at the peer, if that has an equivalent.
    theirs: Optional[Step]
    # The metrics that count for the list of the worst rows.
    ranked: tuple[str, ...] = ("cpu",)


class Scenario(NamedTuple):
    """Rows that share a new server for each size. No row needs an earlier one."""

    unit: str
    sizes: tuple[int, int]
    prepare: Step
    rows: list[Row]
    peer: str = "etcd"


def shared(name: str, step: Step, ranked: tuple[str, ...] = ("cpu",)) -> Row:
    """Returns a row in which the peer gets the same requests."""
    return Row(name, step, step, ranked)


def requests(title: str, grpc: Optional[Request], http: Optional[Request] = None, *, gateway: bool = False,
             count: int = 500, clients: int = CLIENTS, before: Step = nothing, after: Step = nothing,
             ranked: tuple[str, ...] = ("cpu",)) -> list[Row]:
    """Returns a row for each interface of a request. The peer of the HTTP row is etcd with gRPC."""

    def step(request: Request) -> Step:
        def run(s: Session) -> None:
            before(s)
            s.time((request(s, number) for number in range(count)), clients)
            after(s)

        return run

    by_grpc = step(grpc) if grpc else None
    rows = [shared(f"gRPC {title}", by_grpc, ranked)] if by_grpc else []
    if grpc and gateway:
        rows.append(shared(f"gateway {title}", step(lambda s, number: through_gateway(grpc(s, number))), ranked))
    if http:
        rows.append(Row(f"HTTP {title}", step(http), by_grpc, ranked))
    return rows
