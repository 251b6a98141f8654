"""A program that scripts/steps/packages loads and type-checks against the installed package."""

from typing import assert_type

import raftkv
from raftkv.testing import temporary_member


async def use(kv: raftkv.AsyncClient) -> None:
    assert_type(await kv.get("k"), bytes | None)
    with temporary_member() as member, raftkv.Client(member.url, timeout=1) as blocking:
        assert_type(blocking.list("k/"), list[raftkv.Entry])
        with blocking.lock("job") as lock, blocking.lease(5) as lease:
            blocking.txn(when=[lock.guard], then=[raftkv.Put("k", "v", lease=lease)])
        # Strict mypy reports an ignored error that does not occur.
        blocking.put("k", "v", ttl="5s")  # type: ignore[arg-type]


raftkv.Client("kv1").close()
