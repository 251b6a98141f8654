"""Lists the application's keys in several ways while it writes and deletes them.

Each reader has one connection, which it must keep. It reads a whole response before it parses it,
so that it is not a slow client.
"""

import base64
import contextlib
import json
import re
import time
from urllib.parse import quote

from support.members import Failed

from .background import Background
from .honest import Compacted, Http

# A faster list is paced as if it had taken this long.
LIST_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 10

PAGE_KEYS = 5000
# A sorted range is not streamed, so it must fit in one response.
SORTED_KEYS = 1000
KEY = re.compile(rb'"key":"([^"]*)"')


@contextlib.contextmanager
def listing(dataset, counts):
    """Runs all readers during a `with` block, which must leave keys in the store."""
    with contextlib.ExitStack() as stack:
        readers = []
        for name, (read, spacing) in READERS.items():
            work = repeat(read, spacing, dataset, counts)
            readers.append(stack.enter_context(Background(name, work)))
        yield
        for reader in readers:
            reader.advance_to(1)
    counts["lists"] += sum(reader.progress for reader in readers)


def repeat(read, spacing, dataset, counts):
    """Yields 1 for each complete list that has keys, and 0 for the others."""
    with dataset.open(Http) as http:
        while True:
            began = time.monotonic()
            try:
                yield int(bool(dataset.retry(read, http, dataset)))
            except Compacted:
                # The member keeps nothing for a client between two pages.
                if read is not read_pages:
                    raise
                counts["paged lists that outlasted the history"] += 1
                yield 0
            seconds = time.monotonic() - began
            time.sleep(min(spacing * max(seconds, LIST_SECONDS_MIN) - seconds, PAUSE_SECONDS_MAX))


def etcd_range(http, **options):
    start, end = (base64.b64encode(key).decode() for key in (b"data/", b"data0"))
    body = json.dumps({"key": start, "range_end": end, "keys_only": True, **options})
    return http.request("POST", "/v3/kv/range", body).read()


def read_range(http, _dataset):
    body = etcd_range(http)
    count = re.search(rb'"count":"(\d+)"', body)
    keys = [base64.b64decode(key) for key in KEY.findall(body)]
    check_order(keys)
    check_count(keys, int(count[1]) if count else 0)
    return keys


def read_sorted(http, _dataset):
    page = json.loads(etcd_range(http, sort_target="MOD", sort_order="DESCEND", limit=SORTED_KEYS))
    entries = page.get("kvs", [])
    revisions = [int(entry["mod_revision"]) for entry in entries]
    if revisions != sorted(revisions, reverse=True):
        raise Failed("the keys are not sorted by revision")
    check_count(entries, min(int(page.get("count", 0)), SORTED_KEYS))
    return entries


def read_pages(http, _dataset):
    path = f"/v1/kv?prefix=data/&keys_only=true&limit={PAGE_KEYS}"
    page = json.load(http.request("GET", path))
    count = page["count"]
    keys = [entry["key"] for entry in page["kvs"]]
    while cursor := page.get("cursor"):
        page = json.load(http.request("GET", f"{path}&cursor={quote(cursor)}"))
        keys += [entry["key"] for entry in page["kvs"]]
    check_order(keys)
    check_count(keys, count)
    return keys


def read_names(http, _dataset):
    return read_ndjson(http, "prefix=data/&keys_only=true")


def read_values(http, dataset):
    # The old versions of a quarter of the data fit in the client budget.
    numbers = dataset.newest.numbers
    end = numbers.start + len(numbers) // 4 + 1
    return read_ndjson(http, f"start=data/{numbers.start:09}&end=data/{end:09}")


def read_ndjson(http, query):
    response = http.request("GET", f"/v1/kv?{query}", accept="application/x-ndjson")
    body = response.read()
    keys = KEY.findall(body)
    if len(keys) != body.count(b"\n"):
        raise Failed(f"a line has no key; the list ends with {body[-200:]}")
    check_order(keys)
    with contextlib.suppress(Compacted):
        path = f"/v1/kv?{query}&count_only=true&revision={response.headers['x-raft-revision']}"
        check_count(keys, json.load(http.request("GET", path))["count"])
    return keys


def check_order(keys):
    for key, following in zip(keys, keys[1:]):
        if key >= following:
            raise Failed(f"{following} follows {key}")


def check_count(keys, count):
    if len(keys) != count:
        raise Failed(f"got {len(keys):,} keys instead of {count:,}")


# The number is a reader's interval, as a multiple of the time that its list takes. That leaves CPU
# time for the writer. The lists of the first two overlap if the store has many keys.
READERS = {
    "the etcd range": (read_range, 1),
    "the NDJSON list of keys": (read_names, 1),
    "the NDJSON list of values": (read_values, 10),
    "the sorted etcd range": (read_sorted, 5),
    "the paged list": (read_pages, 10),
}
