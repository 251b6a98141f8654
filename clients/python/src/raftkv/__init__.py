"""Blocking and asyncio clients for the raftkv key-value store."""

from ._blocking import Client, Follower, Lease, Lock
from ._client import AsyncClient
from ._errors import Closed, Error, Locked, Unavailable
from ._leases import AsyncLease, AsyncLock
from ._operations import Compare, Delete, Entry, Get, Incr, Put, TxnResult

__all__ = [
    "AsyncClient",
    "AsyncLease",
    "AsyncLock",
    "Client",
    "Closed",
    "Compare",
    "Delete",
    "Entry",
    "Error",
    "Follower",
    "Get",
    "Incr",
    "Lease",
    "Lock",
    "Locked",
    "Put",
    "TxnResult",
    "Unavailable",
]
