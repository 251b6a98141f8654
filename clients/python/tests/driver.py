"""Lets the stories in tests/e2e/clients drive a client. Usage: driver.py blocking|asyncio

Each line of the input is a request in JSON, and gets one line in reply.
"""

import asyncio
import inspect
import json
import sys
import threading
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[1] / "src"))

import raftkv  # noqa: E402


class ConditionFailed(Exception):
    pass


async def result_of(call):
    """Returns the result of a method of either client."""
    return await call if inspect.isawaitable(call) else call


class Driver:
    def __init__(self, client_class):
        self.client_class = client_class
        self.kv = self.held_lock = self.follower = self.copy = None

    async def close(self):
        if self.kv:
            await result_of(self.kv.close())
        if self.follower:
            await self.follower
        self.kv = self.held_lock = self.follower = self.copy = None

    async def connect(self, endpoints, timeout_ms=None, ca=None, user=None, password=None):
        await self.close()
        timeout = timeout_ms and timeout_ms / 1000
        self.kv = self.client_class(endpoints, cacert=ca, user=user, password=password, timeout=timeout)

    async def get(self, key):
        entry = await result_of(self.kv.entry(key))
        return entry and {"value": entry.value.hex(), "revision": entry.revision}

    async def put(self, key, value, if_revision=None, if_absent=False):
        value = bytes.fromhex(value)
        if if_absent:
            revision = await result_of(self.kv.create(key, value))
        elif if_revision is not None:
            revision = await result_of(self.kv.compare_and_set(key, value, revision=if_revision))
        else:
            revision = await result_of(self.kv.put(key, value))
        if revision is None:
            raise ConditionFailed
        return revision

    async def delete(self, key):
        await result_of(self.kv.delete(key))

    async def list(self, prefix):
        return {entry.key: entry.value.hex() for entry in await result_of(self.kv.list(prefix))}

    async def incr(self, key):
        return await result_of(self.kv.incr(key))

    async def follow(self, prefix):
        has_begun = threading.Event()
        self.follower = asyncio.create_task(self.keep_copy(self.kv.follow(prefix), has_begun))
        await asyncio.to_thread(has_begun.wait)
        await self.followed()

    async def keep_copy(self, copies, has_begun):
        def keep(copy):
            self.copy = copy
            has_begun.set()

        def keep_all():
            for copy in copies:
                keep(copy)

        try:
            if inspect.isasyncgen(copies):
                async for copy in copies:
                    keep(copy)
            else:
                await asyncio.to_thread(keep_all)
        except raftkv.Error as error:
            keep(error)

    async def followed(self):
        if isinstance(self.copy, raftkv.Error):
            raise self.copy
        return {key: value.hex() for key, value in self.copy.items()}

    async def lock(self, name, ttl_ms, wait_ms):
        self.held_lock = self.kv.lock(name, ttl=ttl_ms / 1000, wait=wait_ms / 1000)
        return self.held_lock.token if await result_of(self.held_lock.acquire()) else None

    async def held(self):
        return self.held_lock is not None and self.held_lock.is_held()

    async def unlock(self):
        await result_of(self.held_lock.release())


def kind_of(error):
    if error.outcome == "unknown":
        return "unknown"
    if isinstance(error, raftkv.Unavailable):
        return "not_applied"
    return error.code if error.code in ("not_found", "unauthenticated", "forbidden", "tls") else "rejected"


async def main():
    driver = Driver({"blocking": raftkv.Client, "asyncio": raftkv.AsyncClient}[sys.argv[1]])
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        request = json.loads(line)
        try:
            reply = {"ok": await getattr(driver, request.pop("op"))(**request)}
        except ConditionFailed:
            reply = {"error": "condition", "message": "the condition does not hold"}
        except raftkv.Error as error:
            reply = {"error": kind_of(error), "message": str(error)}
        print(json.dumps(reply), flush=True)
    await driver.close()
    assert len(asyncio.all_tasks()) == 1, asyncio.all_tasks()
    assert all(thread.name != "raftkv" for thread in threading.enumerate())


asyncio.run(main())
