"""A host has one copy of a large argument, for as long as calls use it."""

from __future__ import annotations

import hashlib
import os
import random
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from clusterkit.runtime.compute import attachments, host_cache
from tests.support.harness import WAIT_TIMEOUT


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(host_cache, "_directory", lambda: tmp_path / "values")
    return tmp_path / "values"


def test_concurrent_calls_fetch_once_and_do_not_see_each_others_writes() -> None:
    fetches, together = [], threading.Barrier(4)

    def pieces() -> Iterator[bytes]:
        fetches.append(1)
        yield from (b"ab", b"c")

    def call(number: int) -> bytes:
        together.wait(WAIT_TIMEOUT)
        value = host_cache.mapped("name", 3, pieces())
        value[0] = ord(str(number))
        together.wait(WAIT_TIMEOUT)
        return bytes(value)

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(call, range(4))) == [b"0bc", b"1bc", b"2bc", b"3bc"]
    assert (len(fetches), host_cache.mapped("name", 3, ())) == (1, b"abc")


def test_an_interrupted_fetch_starts_again() -> None:
    def interrupted() -> Iterator[bytes]:
        yield b"x"
        raise LookupError

    with pytest.raises(LookupError):
        host_cache.mapped("name", 3, interrupted())
    assert host_cache.mapped("name", 3, [b"abc"]) == b"abc"


def test_a_sweep_deletes_only_idle_files_that_nothing_maps(directory: Path) -> None:
    in_use = host_cache.mapped("in use", 1, [b"a"])
    host_cache.mapped("unused", 1, [b"b"])
    host_cache.sweep()
    assert len([*directory.iterdir()]) == 2
    host_cache.sweep(needed=2 * shutil.disk_usage(directory).total)
    assert [path.name for path in directory.iterdir()] == ["in use"]
    del in_use
    host_cache.sweep(idle=0)
    assert not [*directory.iterdir()]


def test_a_caller_writes_a_file_only_while_a_node_sweeps(directory: Path) -> None:
    def offered(name: str) -> bool:
        before = set(threading.enumerate())
        host_cache.offer(name, b"abc")
        for thread in set(threading.enumerate()) - before:
            thread.join()
        return (directory / name).exists()

    assert not offered("before a node")
    host_cache.attend()
    assert offered("beside a node")
    assert host_cache.mapped("beside a node", 3, ()) == b"abc"
    os.utime(directory / "attended", (0, 0))
    assert not offered("after its crash")


def test_generated_values_are_copied_named_and_offered_as_in_the_plain_way(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(attachments, "_HUGE", 5_000)
    monkeypatch.setattr(attachments, "_STEP", 4_096)
    chance = random.Random(1)  # noqa: S311 - seeded input
    host_cache.attend()
    for size in (4_999, 5_000, 8_192, 8_193, *chance.sample(range(1, 200_000), 30)):
        data, kept = bytearray(chance.randbytes(size)), []
        for _ in range(3):
            plain, before = bytes(data), set(threading.enumerate())
            kept.append(value := attachments.snapshot(memoryview(data)))
            assert attachments.snapshot(memoryview(data)) is value
            data[chance.randrange(size)] ^= 1
            host_cache.offer(value.name, value.data)
            for thread in set(threading.enumerate()) - before:
                thread.join()
            assert value.name == hashlib.sha256(plain).hexdigest()
            assert host_cache.mapped(value.name, size, ()) == plain


def test_refuses_a_folder_that_others_can_enter(directory: Path) -> None:
    directory.mkdir()
    directory.chmod(0o755)
    with pytest.raises(PermissionError, match="only the worker's user"):
        host_cache.mapped("name", 1, [b"a"])
