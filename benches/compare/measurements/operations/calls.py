"""The requests that clients/calls.go sends, each with the text that its response must contain."""

import base64
import json
import uuid
from typing import Any, NamedTuple

VALUE = "v" * 100
# Each key of a response has this field, in all three APIs.
KEY_FIELD = '"key":'
GATEWAY_PATHS = {
    "Range": "kv/range",
    "Put": "kv/put",
    "Txn": "kv/txn",
    "DeleteRange": "kv/deleterange",
    "Watch": "watch",
    "LeaseGrant": "lease/grant",
    "LeaseRevoke": "lease/revoke",
    "LeaseKeepAlive": "lease/keepalive",
    "LeaseTimeToLive": "lease/timetolive",
    "Lock": "lock/lock",
    "Status": "maintenance/status",
}
Fields = dict[str, Any]


class Call(NamedTuple):
    """An HTTP request, or without a path the call of a gRPC method."""

    method: str
    path: str
    messages: list[str]
    expect: str
    times: int
    headers: dict[str, str]


def grpc(method: str, expect: str = '"header"', times: int = 1, **fields: Any) -> Call:
    return stream(method, [fields], expect, times)


def stream(method: str, messages: list[Fields], expect: str = "", times: int = 1) -> Call:
    return Call(method, "", [json.dumps(message) for message in messages], expect, times, {})


def http(method: str, path: str, body: str = "", expect: str = "", times: int = 1) -> Call:
    return Call(method, path, [body], expect, times, {})


def through_gateway(call: Call) -> Call:
    return call._replace(method="POST", path=f"/v3/{GATEWAY_PATHS[call.method]}")


def idempotent(call: Call) -> Call:
    return call._replace(headers={"Idempotency-Key": uuid.uuid4().hex})


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def key(prefix: str, number: int) -> str:
    return f"{prefix}{number:06}"


def under(prefix: str) -> Fields:
    """Returns the fields that select the keys with a prefix."""
    return {"key": b64(prefix), "range_end": b64(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


def put(name: str, value: str = VALUE, **fields: Any) -> Call:
    return grpc("Put", key=b64(name), value=b64(value), **fields)


def get(name: str, **fields: Any) -> Call:
    return grpc("Range", '"value"', key=b64(name), **fields)


def watch(selections: list[Fields]) -> Call:
    return stream("Watch", [{"create_request": selection} for selection in selections])
