"""The first attempt to store a success, which bypasses redis-py's pipeline."""

from __future__ import annotations

import os
import select
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from clusterkit.runtime.core.store import replication
from clusterkit.runtime.core.store.write_behind import Write
from tests.support.servers.resultstore import ADDRESSES, Store, running, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

KEY = b"celery-task-meta-one"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with running(tmp_path, replicated=False) as server:
        yield server


@pytest.fixture
def backend(store: Store) -> Any:
    """Return a backend that has an idle connection."""
    connected = store.app("worker").backend
    connected.get(KEY)
    return connected


def writes(backend: Any, count: int) -> list[Write]:
    pairs = [(b"%b%d" % (KEY, number), b"%d" % number * 500) for number in range(count)]
    return [Write(key, value, backend.expires, backend.set_command(key, value)) for key, value in pairs]


def test_a_group_is_stored_and_published_in_order(store: Store, backend: Any) -> None:
    group = writes(backend, 300)
    with store.admin(ADDRESSES[0], decode_responses=False).pubsub() as listener:
        listener.subscribe(*(write.key for write in group))
        assert all(listener.get_message(timeout=60)["type"] == "subscribe" for _ in group)
        assert backend.try_group(group) == [True] * 300
        assert [listener.get_message(timeout=60)["data"] for _ in group] == [write.value for write in group]
    assert backend.client.mget([write.key for write in group]) == [write.value for write in group]


def test_a_refused_group_is_not_confirmed(store: Store, backend: Any) -> None:
    store.admin(ADDRESSES[0]).config_set("maxmemory", 1)
    assert backend.try_group(writes(backend, 3)) == [False] * 3


def test_a_group_confirms_no_member_that_its_script_has_not_counted(backend: Any) -> None:
    plain, member = writes(backend, 2)
    member = member._replace(command=[b"EVAL", b"return 0", b"0"], is_member=True)
    assert backend.try_group([member, plain]) == [False, True]


@pytest.mark.parametrize("expires", [0, 600])
@pytest.mark.parametrize("value", ["é\r\n-", b"\x00compressed"])
def test_sends_the_same_commands_as_set_on_the_same_connection(
    store: Store, backend: Any, expires: int, value: str | bytes
) -> None:
    backend.expires = expires
    with store.admin(ADDRESSES[0]).monitor() as monitor:
        assert backend.try_write(KEY, value)
        backend.set(KEY, value)
        seen = [monitor.next_command() | {"time": 0} for _ in range(4)]
    assert seen[:2] == seen[2:]


def test_stores_a_success_after_the_server_closed_the_connection(store: Store, backend: Any) -> None:
    assert store.admin(ADDRESSES[0]).client_kill_filter(user="worker")
    backend.mark_as_done("one", 1)
    assert backend.get_result("one") == 1


def test_an_unread_reply_is_no_confirmation(backend: Any) -> None:
    pool = backend.client.connection_pool
    connection = pool.get_connection()
    connection.send_command("SET", KEY, "earlier")
    assert select.select([connection._sock], [], [], 60)[0]
    pool.release(connection)
    assert not backend.try_write(KEY, "1")
    assert backend.get(KEY) == b"earlier"


def test_an_error_reply_is_no_confirmation(store: Store, backend: Any) -> None:
    store.admin(ADDRESSES[0]).config_set("maxmemory", 1)
    assert not backend.try_write(KEY, "1")
    assert backend.get(KEY) is None


def test_a_forked_process_does_not_use_its_parents_connection(backend: Any) -> None:
    if not (pid := os.fork()):
        used = True
        try:
            used = backend.try_write(KEY, "child")
        finally:
            os._exit(used)
    assert os.waitpid(pid, 0)[1] == 0
    assert backend.try_write(KEY, "parent")


def test_threads_get_their_own_replies(backend: Any) -> None:
    def stored(number: int) -> Any:
        backend.mark_as_done(f"task-{number}", number)
        return backend.decode(backend.get(f"celery-task-meta-task-{number}"))["result"]

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(stored, range(200))) == list(range(200))


def test_an_interrupted_write_leaves_no_reply_for_the_next_command(store: Store, backend: Any) -> None:
    admin = store.admin(ADDRESSES[0])

    def on_limit(*_: Any) -> None:
        raise SoftTimeLimitExceeded

    def interrupt() -> None:
        wait_until("the write is blocked", lambda: admin.info("clients")["blocked_clients"])
        os.kill(os.getpid(), signal.SIGUSR1)

    admin.client_pause(120_000, all=False)
    handler = signal.signal(signal.SIGUSR1, on_limit)
    try:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(interrupt)
            with pytest.raises(SoftTimeLimitExceeded):
                backend.try_write(KEY, "1")
    finally:
        signal.signal(signal.SIGUSR1, handler)
    wait_until("the connection is closed", lambda: not admin.info("clients")["blocked_clients"], 60)
    assert backend.get(KEY) is None


def test_a_write_needs_a_replicas_confirmation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with running(tmp_path, replicated=True) as store:
        backend = store.app("worker").backend
        wait_until("a replica confirms", lambda: backend.client.ping() and backend.try_write(KEY, "1"))
        assert backend.try_group(writes(backend, 300)) == [True] * 300
        master = store.master()
        for address in set(ADDRESSES) - {master}:
            store.processes[address].kill()
            store.processes[address].wait()
        store.admin(master).config_set("min-replicas-to-write", 0)
        monkeypatch.setattr(replication, "CONFIRM_TIMEOUT", 10)
        assert not backend.try_write(KEY, "2")
        assert backend.get(KEY) == b"2"
        # As for a chord's member: another write than that of the result.
        assert backend.try_together([b"SET", KEY + b"-count", b"1"], (KEY, "3")) is None
        assert backend.get(KEY + b"-count") == b"1"
        assert backend.try_group(writes(backend, 301)) == [False] * 301
        assert backend.get(KEY + b"300")
