"""The rows of users and roles, and of requests with a login."""

from collections.abc import Callable

from .calls import VALUE, Call, get, grpc, http, key, put, under
from .session import Session
from .table import Request, Scenario, Step, nothing, requests, shared

PASSWORD = "the benchmark's password"
USER = "ann"
CHANGES = 20
# Hashing a password takes a tenth of a second on purpose.
HASHES = 2


def log_in(s: Session, user: str) -> None:
    s.headers = {}
    token = s.ask(grpc("Authenticate", name=user, password=PASSWORD))["token"]
    s.headers = {"authorization": token}
    s.node.token = token


def add_users(s: Session, names: list[str]) -> None:
    s.send(grpc("UserAdd", name=name, options={"no_password": True}) for name in names)


def permit(role: str) -> Call:
    return grpc("RoleGrantPermission", name=role, perm={"permType": "READWRITE", **under(f"{role}/")})


def add_roles(s: Session, names: list[str]) -> None:
    """Adds roles that each permit the keys under their name."""
    s.send(grpc("RoleAdd", name=name) for name in names)
    s.send(permit(name) for name in names)


def enable(s: Session, user: str) -> None:
    s.send([grpc("RoleAdd", name="root"), grpc("UserAdd", name="root", password=PASSWORD)])
    s.send([grpc("UserGrantRole", user="root", role="root"), grpc("AuthEnable")], clients=1)
    log_in(s, user)


def permitted(s: Session, number: int) -> str:
    return f"{key('role', number * 7919 % s.size)}/key"


def log_in_with_roles(s: Session) -> None:
    roles = [key("role", number) for number in range(s.size)]
    s.send(put(f"{role}/key") for role in roles)
    add_roles(s, roles)
    s.send([grpc("UserAdd", name=USER, password=PASSWORD)])
    s.send(grpc("UserGrantRole", user=USER, role=role) for role in roles)
    enable(s, USER)


def log_in_among_users(s: Session) -> None:
    add_roles(s, [key("role", number) for number in range(s.size)])
    add_users(s, [key("user", number) for number in range(s.size)])
    enable(s, "root")


def as_bearer(request: Request) -> Request:
    return lambda s, number: request(s, number)._replace(headers={"authorization": f"Bearer {s.node.token}"})


def names(s: Session, count: int = CHANGES) -> list[str]:
    return [f"row{s.row_number}-{number}" for number in range(count)]


def add_both(s: Session) -> None:
    add_roles(s, names(s))
    add_users(s, names(s))


def add_and_grant(s: Session) -> None:
    add_both(s)
    s.send(grpc("UserGrantRole", user=name, role=name) for name in names(s))


def change(request: Callable[[str], Call], before: Step) -> Step:
    def run(s: Session) -> None:
        before(s)
        s.time(map(request, names(s)), clients=1)

    return run


def with_password(request: Callable[[str], Call]) -> Step:
    """Measures a request for each of some new users that have a password."""

    def run(s: Session) -> None:
        s.send(grpc("UserAdd", name=name, password=PASSWORD) for name in names(s, HASHES))
        s.time(map(request, names(s, HASHES)), clients=1)

    return run


def switch_off_and_on(s: Session) -> None:
    with s.timed(2):
        s.send([grpc("AuthDisable")])
        s.headers = {}
        s.send([grpc("AuthEnable")])
        s.node.token = None
    log_in(s, "root")


ROLES = [
    *requests("get with a login", lambda s, n: get(permitted(s, n)),
              as_bearer(lambda s, n: http("GET", f"/v1/kv/{permitted(s, n)}", "", VALUE)), count=2000),
    *requests("put with a login", lambda s, n: put(permitted(s, n)),
              as_bearer(lambda s, n: http("PUT", f"/v1/kv/{permitted(s, n)}", VALUE)), count=1000),
]
USERS = [
    *requests("AuthStatus", lambda *_: grpc("AuthStatus", '"enabled":true'), count=200),
    *requests("UserGet", lambda *_: grpc("UserGet", '"root"', name="root"), count=200),
    *requests("RoleGet", lambda *_: grpc("RoleGet", "READWRITE", role=key("role", 0)), count=200),
    *requests("UserList", lambda s, _: grpc("UserList", '"user0', s.size), count=20, clients=1),
    *requests("RoleList", lambda s, _: grpc("RoleList", '"role0', s.size), count=20, clients=1),
    shared("gRPC UserAdd", change(lambda name: grpc("UserAdd", name=name, options={"no_password": True}), nothing)),
    shared("gRPC RoleAdd", change(lambda name: grpc("RoleAdd", name=name), nothing)),
    shared("gRPC UserGrantRole", change(lambda name: grpc("UserGrantRole", user=name, role=name), add_both)),
    shared("gRPC UserRevokeRole", change(lambda name: grpc("UserRevokeRole", name=name, role=name), add_and_grant)),
    shared("gRPC RoleGrantPermission", change(permit, lambda s: s.send(grpc("RoleAdd", name=name) for name in names(s)))),
    shared("gRPC RoleRevokePermission",
           change(lambda name: grpc("RoleRevokePermission", role=name, **under(f"{name}/")), add_and_grant)),
    shared("gRPC UserDelete", change(lambda name: grpc("UserDelete", name=name), add_and_grant)),
    shared("gRPC RoleDelete", change(lambda name: grpc("RoleDelete", role=name), add_and_grant)),
    shared("gRPC Authenticate", with_password(lambda name: grpc("Authenticate", "token", name=name, password=PASSWORD))),
    shared("gRPC UserChangePassword", with_password(lambda name: grpc("UserChangePassword", name=name, password="another"))),
    shared("gRPC AuthDisable, AuthEnable", switch_off_and_on),
]
SCENARIOS = [
    Scenario("roles", (1, 1000), log_in_with_roles, ROLES),
    Scenario("users", (100, 1000), log_in_among_users, USERS),
]
