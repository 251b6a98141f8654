"""Tests what is particular to this package. Failover is in the stories of tests/e2e/clients."""

import asyncio
import gc
import os
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.request import Request, urlopen

import pytest

import raftkv
from raftkv import Compare, Delete, Get, Incr, Put
from raftkv._cluster import _Call
from raftkv._http import Http
from raftkv._settings import Settings
from raftkv.testing import temporary_member

pytestmark = pytest.mark.filterwarnings("error")


@pytest.fixture
def member():
    with temporary_member() as member:
        yield member


@pytest.fixture
def kv(member):
    with raftkv.Client(member.url) as kv:
        yield kv


def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@contextmanager
def frozen(member):
    os.kill(member.pid, signal.SIGSTOP)
    os.waitpid(member.pid, os.WUNTRACED)
    try:
        yield
    finally:
        os.kill(member.pid, signal.SIGCONT)


def failed_delete(responses, before_response=lambda: None):
    """Returns the error of a write whose attempts get these statuses and error codes, and then 200."""
    responses = iter(responses)

    class Handler(BaseHTTPRequestHandler):
        def do_DELETE(self):
            before_response()
            status, code = next(responses, (200, ""))
            self.send_response(status)
            self.send_header("X-Error-Code", code)
            self.end_headers()
            self.wfile.write(b'{"deleted": 0}')

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            with raftkv.Client(f"127.0.0.1:{server.server_port}") as kv, pytest.raises(raftkv.Error) as failed:
                kv.delete_prefix("k", timeout=600)
        finally:
            server.shutdown()
    return failed.value


def open_sockets():
    return {each for each in gc.get_objects() if type(each) is socket.socket and each.fileno() >= 0}


def test_conditional_writes_have_one_winner(kv):
    revision = kv.create("k", "first")
    assert kv.create("k", "second") is None
    assert kv.entry("k") == raftkv.Entry("k", b"first", revision, revision, 1, 0)
    assert kv.compare_and_set("k", "third", revision=revision) == revision + 1
    assert kv.compare_and_set("k", "fourth", revision=revision) is None
    assert [kv.get("k"), kv.delete("k"), kv.delete("k"), kv.get("k")] == [b"third", True, False, None]


def test_txn_returns_one_result_per_operation(kv):
    result = kv.txn(when=[Compare("a", exists=False)], then=[Put("a", "1"), Incr("a", 2), Delete("b"), Get("b")])
    assert result and result.results == [None, 3, False, None]
    assert kv.txn(when=[Compare("a", ">", value="2")])
    result = kv.txn(when=[Compare("a", value="2")], then=[Delete("a")], otherwise=[Get("a")])
    assert not result and result.results[0].value == b"3"


def test_list_reads_all_pages_and_any_bytes(kv):
    keys = [f"k/{number:04}" for number in range(2100)] + ["k/é\udcff//../+"]
    kv.txn(then=[Put(key, b"\xff") for key in keys])
    assert [(entry.key, entry.value) for entry in kv.list("k/")] == [(key, b"\xff") for key in keys]
    assert kv.get(keys[-1]) == b"\xff"
    with pytest.raises(raftkv.Error, match="non-empty"):
        kv.delete_prefix("")
    assert kv.delete_prefix("k/") == len(keys)


def test_large_value_is_written_without_a_warning(kv):
    value = b"\xff" * 800_000
    kv.put("k", value, timeout=60)
    assert next(kv.follow("k"))["k"] == value


def test_touch_outlasts_the_ttl_and_incr_does_not(kv):
    kv.put("session", "Ann", ttl=timedelta(seconds=3))
    assert kv.incr("timer", 5, ttl=4) == 5
    wait_for(lambda: kv.touch("session") and kv.incr("timer", ttl=4) == 1)
    assert kv.touch("missing") is None


def test_bad_arguments_are_errors(kv):
    for call in [
        lambda: raftkv.Client(endpoint="kv1"),
        lambda: raftkv.Client({"RAFTKV_ENDPOINTS": "kv1"}),
        lambda: raftkv.Client([]),
        lambda: raftkv.Client("ftp://kv1"),
        lambda: raftkv.Client("http://ann:secret@kv1"),
        lambda: raftkv.Client(password="secret"),
        lambda: raftkv.Client(user="ann"),
        lambda: kv.put("k", 5),
        lambda: kv.put("k", "v", ttl="30m"),
        lambda: kv.put("k", "v", ttl=0),
        lambda: kv.put("k", "v", tll=5),
        lambda: kv.compare_and_set("k", "v", revision=None),
    ]:
        with pytest.raises((TypeError, ValueError)):
            call()
    assert kv.list("") == []


def test_settings_prefer_arguments_and_tls(monkeypatch, tmp_path):
    (tmp_path / "password").write_bytes(b"\xef\xbb\xbfsecret\r\n")
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "kv1, localhost:1,HTTPS://kv2:2/,")
    monkeypatch.setenv("RAFTKV_USER", "ann")
    monkeypatch.setenv("RAFTKV_PASSWORD_FILE", str(tmp_path / "password"))
    settings = Settings(None, {})
    assert settings.urls == ["https://kv1:9121", "http://localhost:1", "https://kv2:2"]
    assert settings.headers == {"Authorization": "Basic YW5uOnNlY3JldA=="}
    assert Settings(None, {"token": "t"}).headers == {"Authorization": "Bearer t"}


def test_lost_write_is_unknown_and_refused_one_is_not(member, kv):
    kv.get("k")
    with frozen(member), pytest.raises(raftkv.Unavailable) as lost:
        kv.put("k", "v", timeout=1)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(raftkv.Unavailable) as refused:
            raftkv.Client(f"127.0.0.1:{unused.getsockname()[1]}").put("k", "v", timeout=0.3)
    assert (lost.value.outcome, refused.value.outcome) == ("unknown", "not_applied")


def test_rejected_retry_keeps_an_unknown_outcome():
    for first, outcome in [((504, "outcome_unknown"), "unknown"), ((502, ""), "unknown"), ((503, "unavailable"), "not_applied")]:
        error = failed_delete([first, (413, "too_large")])
        assert (error.code, error.outcome) == ("too_large", outcome)
    assert failed_delete([(507, "storage_full")]).code == "storage_full"


def test_lost_write_is_not_retried_after_30_seconds(monkeypatch):
    def suspend():
        monkeypatch.setattr(time, "time", lambda now=time.time: now() + 31)

    assert failed_delete([(504, "outcome_unknown")], suspend).outcome == "unknown"


def test_write_is_not_retried_just_before_its_deadline(monkeypatch):
    retry = _Call._retry

    def retry_and_stall(self, attempt, error):
        retry(self, attempt, error)
        monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 599.6)

    monkeypatch.setattr(_Call, "_retry", retry_and_stall)
    assert failed_delete([(503, "unavailable")]).outcome == "not_applied"


def test_lock_excludes_and_fences(kv):
    with kv.lock("job") as first:
        guard, token = first.guard, first.token
        assert first.is_held() and kv.txn(when=[guard])
        with pytest.raises(raftkv.Locked), kv.lock("job", wait=0.1):
            pass
        assert not kv.lock("job", wait=0).acquire()
        assert len(kv.list("job/")) == 1
    with first:
        assert first.token > token and not kv.txn(when=[guard])
    assert not first.is_held() and kv.list("job/") == []


@pytest.mark.parametrize("is_recreated", [False, True])
def test_deleted_key_ends_a_lock(kv, caplog, is_recreated):
    with kv.lock("job", ttl=4) as lock:
        [entry] = kv.list("job/")
        kv.delete_prefix("job/")
        if is_recreated:
            kv.put(entry.key, "", lease=entry.lease)
        wait_for(lambda: not lock.is_held())
    assert "its key was deleted" in caplog.text and kv.list("job/") == []


def test_lock_outlasts_reads_that_hang(member, monkeypatch):
    send, reads = Http.send, []

    async def hang_reads(self, attempt, headers):
        if attempt.request.method == "GET":
            reads.append(attempt)
            await asyncio.Event().wait()
        await send(self, attempt, headers)

    monkeypatch.setattr(Http, "send", hang_reads)
    with raftkv.Client(member.url, timeout=3) as kv, kv.lock("job", ttl=4) as lock:
        wait_for(lambda: len(reads) > 1 or not lock.is_held())
        assert lock.is_held()


def test_plain_text_error_keeps_its_code_and_text(tmp_path):
    secret = tmp_path / "secret"
    secret.write_text(os.urandom(32).hex())
    secret.chmod(0o600)
    with temporary_member("--secret-file", str(secret)) as member:
        with raftkv.Client(member.url.replace("https:", "http:")) as kv, pytest.raises(raftkv.Error, match="requires TLS") as plain:
            kv.put("k", "v")
    assert (plain.value.code, plain.value.status, plain.value.outcome) == ("tls_required", 400, "not_applied")


def test_suspend_counts_against_a_lease(kv, monkeypatch):
    lease = kv.lease(600)
    assert lease.is_valid()
    monkeypatch.setattr(time, "time", lambda now=time.time: now() + 451)
    assert not lease.is_valid()


def test_lease_counts_from_sending(kv, monkeypatch):
    send = Http.send

    async def respond_once_and_late(self, attempt, headers):
        await send(self, attempt, headers)
        monkeypatch.setattr(time, "time", lambda now=time.time: now() + 451)
        monkeypatch.setattr(Http, "send", lambda *_: asyncio.Event().wait())

    monkeypatch.setattr(Http, "send", respond_once_and_late)
    assert not kv.lease(600).is_valid()


def test_outage_ends_a_lock_but_not_a_lease(member, kv):
    lock = kv.lock("job", ttl=4)
    assert lock.acquire()
    with kv.lease(4) as lease:
        kv.put("instance", "up", lease=lease)
        with frozen(member):
            wait_for(lambda: not lease.is_valid() and not lock.is_held())
        wait_for(lease.is_valid)
        assert kv.get("instance") == b"up" and not lock.is_held()
        urlopen(Request(f"{member.url}/v1/leases/{lease.id}", method="DELETE")).close()
        assert lease.wait_ended(60)


def test_other_thread_ends_a_wait_and_a_follower(kv):
    with kv.lock("job"), ThreadPoolExecutor() as pool:
        waiter, follower = kv.lock("job"), kv.follow("job/")
        next(follower)
        acquired = pool.submit(waiter.acquire)
        assert len(next(follower)) == 2
        waiter.release()
        assert acquired.result(60) is False and len(next(follower)) == 1
        rest = pool.submit(list, follower)
        follower.close()
        assert rest.result(60) == []


def test_close_leaves_no_thread_socket_or_waiter(member, kv):
    assert kv.lock("job").acquire()
    threads, sockets = threading.active_count(), open_sockets()
    with ThreadPoolExecutor() as pool, raftkv.Client(member.url) as other:
        other.lease(60)
        copies, acquired = pool.submit(list, other.follow("")), pool.submit(other.lock("job").acquire)
        wait_for(lambda: len(kv.list("job/")) == 2)
    assert isinstance(acquired.exception(), raftkv.Closed) and copies.exception() is None
    assert len(kv.list("job/")) == 1
    assert (threading.active_count(), open_sockets()) == (threads, sockets)
    with pytest.raises(raftkv.Closed):
        other.get("k")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_process_can_use_the_client(kv):
    kv.incr("n")
    if (pid := os.fork()) == 0:
        signal.alarm(60)
        try:
            kv.incr("n")
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert kv.incr("n") == 3


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_process_holds_no_lock_or_lease(kv):
    with kv.lock("job") as lock, kv.lease(60) as lease:
        if (pid := os.fork()) == 0:
            os._exit(lock.is_held() + lease.is_valid())
        assert os.waitpid(pid, 0)[1] == 0
        assert lock.is_held() and lease.is_valid()


def test_second_event_loop_is_named_as_the_cause(member):
    kv = raftkv.AsyncClient(member.url)
    with asyncio.Runner() as first:
        lease = first.run(kv.lease(60))
        for call in [kv.get("k"), kv.lock("job").acquire(), lease.wait_ended(), lease.revoke(), kv.close()]:
            with pytest.raises(RuntimeError, match="first used in another event loop"):
                asyncio.run(call)
        assert lease.is_valid()
        first.run(kv.close())
    with pytest.raises(RuntimeError, match="first used in another event loop"):
        asyncio.run(kv.get("k"))


def test_asyncio_cancels_and_leaves_no_task(member):
    async def main():
        async with raftkv.AsyncClient(member.url) as kv:
            assert sorted(await asyncio.gather(*(kv.incr("n", timeout=60) for _ in range(300)))) == [*range(1, 301)]
            assert len(open_sockets()) < 100
            async with kv.lock("job"):
                copies = kv.follow("job/")
                await anext(copies)
                waiter = asyncio.create_task(kv.lock("job").acquire())
                assert len(await anext(copies)) == 2
                waiter.cancel()
                assert len(await anext(copies)) == 1
            await kv.lease(60)
        assert waiter.cancelled() and asyncio.all_tasks() == {asyncio.current_task()}
        assert [copy async for copy in copies] == []

    asyncio.run(main())
