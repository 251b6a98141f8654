"""Keeps a copy of a prefix up to date from a watch."""

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing

from ._cluster import ROUND_PAUSE, Cluster
from ._errors import Closed, Error, Unavailable
from ._http import Attempt, Request, escape
from ._members import Wait
from ._operations import decode_key, decode_value
from ._time import Duration

# After this many seconds without data, the member has to answer a probe.
PATIENCE = 2.5
# An idle watch gets an event every 10 s, so a longer silence means that the connection is dead.
SILENCE_MAX = 25
# After these errors, a new stream continues or starts over.
RESUMABLE_CODES = ("compacted", "another_cluster", "unavailable", "too_many_requests")


async def follow(cluster: Cluster, prefix: str, timeout: Duration | None) -> AsyncGenerator[dict[str, bytes], None]:
    keys: dict[str, bytes] = {}
    target = f"/v1/watch?initial=true&prefix={escape(prefix)}"
    position = ""
    has_changed = False
    while True:
        try:
            stream = await cluster.call(Request("GET", target + position, is_unlimited=True, is_stream=True), timeout)
        except Closed:
            return
        except Unavailable:
            if timeout is not None:
                raise
            continue
        async with aclosing(_events(cluster, stream)) as events:
            async for event in events:
                name, data = event["event"], json.loads(event["data"])
                if "id" in event:
                    position = f"&last_event_id={escape(event['id'])}"
                if name == "reset":
                    keys.clear()
                elif name == "put":
                    keys[decode_key(data)] = decode_value(data)
                elif name == "delete":
                    keys.pop(decode_key(data), None)
                elif name == "error" and data["code"] not in RESUMABLE_CODES:
                    raise Error(data["detail"], data["code"])
                if name in ("reset", "put", "delete"):
                    has_changed = True
                elif name == "progress" and has_changed:
                    has_changed = False
                    yield dict(keys)
        await asyncio.sleep(ROUND_PAUSE)


async def _events(cluster: Cluster, stream: Attempt) -> AsyncGenerator[dict[str, str], None]:
    """Yields the fields of each server-sent event, until the stream ends or its member hangs."""
    cluster.streams.add(stream)
    partial = bytearray()
    fields: dict[str, str] = {}
    try:
        while chunk := await _read(cluster, stream):
            partial += chunk
            if b"\n" not in chunk:
                continue
            *lines, partial = partial.split(b"\n")
            for line in lines:
                if line:
                    name, _, text = line.decode().partition(": ")
                    fields[name] = text
                elif "data" in fields and not cluster.attempts.is_closed:
                    yield fields
                    fields = {}
    finally:
        cluster.streams.discard(stream)
        stream.abort()


async def _read(cluster: Cluster, stream: Attempt) -> bytes:
    if cluster.attempts.is_closed:
        return b""
    wait = Wait(stream.member, 0, PATIENCE, lambda _: stream.abort())
    cluster.members.add(wait)
    silence = asyncio.get_running_loop().call_later(SILENCE_MAX, stream.abort)
    try:
        return await stream.read()
    finally:
        silence.cancel()
        cluster.members.remove(wait)
