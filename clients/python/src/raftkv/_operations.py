"""Entries, and the parts of a transaction, with their JSON forms."""

import base64
from dataclasses import KW_ONLY, dataclass
from typing import Any, Literal, Protocol

from ._time import Duration, milliseconds, seconds

Value = bytes | bytearray | memoryview | str
Json = dict[str, Any]


class HasId(Protocol):
    """A lease of either client."""

    @property
    def id(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value. `revision` is that of its last write, and `lease` is 0 if it has none."""

    key: str
    value: bytes
    revision: int
    create_revision: int
    version: int
    lease: int


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition on exactly one field of a key. A missing key has 0 in each number."""

    key: str
    op: Literal["=", "!=", "<", ">"] = "="
    _: KW_ONLY
    exists: bool | None = None
    value: Value | None = None
    revision: int | None = None
    create_revision: int | None = None
    version: int | None = None

    def _encode(self) -> Json:
        fields: Json = {
            "exists": self.exists,
            "value_base64": None if self.value is None else _encode_value(self.value),
            "mod_revision": self.revision,
            "create_revision": self.create_revision,
            "version": self.version,
        }
        given = {name: field for name, field in fields.items() if field is not None}
        if len(given) != 1:
            raise TypeError("Compare needs exactly one of exists, value, revision, create_revision and version")
        return _encode_key(self.key) | given | ({} if self.op == "=" else {"is": self.op})


@dataclass(frozen=True, slots=True)
class Put:
    """Writes a key. Its result is None."""

    key: str
    value: Value
    _: KW_ONLY
    ttl: Duration | None = None
    lease: HasId | int | None = None
    keep_ttl: bool = False

    def _encode(self) -> Json:
        put = _encode_key(self.key) | {"value_base64": _encode_value(self.value)}
        if self.ttl is not None:
            put["ttl"] = milliseconds(seconds("ttl", self.ttl))
        if self.lease is not None:
            put["lease"] = self.lease if isinstance(self.lease, int) else self.lease.id
        if self.keep_ttl:
            put["keep_ttl"] = True
        return {"put": put}


@dataclass(frozen=True, slots=True)
class Get:
    """Reads a key. Its result is an Entry, or None."""

    key: str

    def _encode(self) -> Json:
        return {"get": _encode_key(self.key)}


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes a key. Its result is whether the key existed."""

    key: str

    def _encode(self) -> Json:
        return {"delete": _encode_key(self.key)}


@dataclass(frozen=True, slots=True)
class Incr:
    """Adds to a counter, which starts at 0. Its result is the new number."""

    key: str
    by: int = 1

    def _encode(self) -> Json:
        return {"add": _encode_key(self.key) | {"by": self.by}}


Operation = Put | Get | Delete | Incr


@dataclass(frozen=True, slots=True)
class TxnResult:
    """Whether the conditions held, and one result for each operation of the branch that ran."""

    succeeded: bool
    revision: int
    results: list[Any]

    def __bool__(self) -> bool:
        return self.succeeded


def decode_result(result: Json) -> Entry | int | None:
    match result:
        case {"get": {"kvs": [entry]}}:
            return decode_entry(entry)
        case {"delete": {"deleted": count}}:
            return bool(count)
        case {"add": {"value": number}}:
            return int(number)
    return None


def decode_entry(entry: Json) -> Entry:
    numbers = entry["mod_revision"], entry["create_revision"], entry["version"], entry["lease"]
    return Entry(decode_key(entry), decode_value(entry), *numbers)


def decode_key(entry: Json) -> str:
    """As in file names, a byte that is not valid UTF-8 becomes a lone surrogate."""
    if "key_base64" in entry:
        return base64.b64decode(entry["key_base64"]).decode(errors="surrogateescape")
    return str(entry["key"])


def decode_value(entry: Json) -> bytes:
    if "value_base64" in entry:
        return base64.b64decode(entry["value_base64"])
    return str(entry["value"]).encode()


def _encode_key(key: str) -> Json:
    if not isinstance(key, str):
        raise TypeError(f"a key must be a str, not {type(key).__name__}")
    return {"key_base64": base64.b64encode(key.encode(errors="surrogateescape")).decode()}


def _encode_value(value: Value) -> str:
    if not isinstance(value, Value):
        raise TypeError(f"a value must be bytes or a str, not {type(value).__name__}")
    return base64.b64encode(value.encode() if isinstance(value, str) else bytes(value)).decode()
