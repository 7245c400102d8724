"""When a replica's fence closes and opens. `test_stalled_master.py` repeats it with real servers."""

from __future__ import annotations

import importlib
import io
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from clusterkit.runtime.monitor.store_election import Sentinel, ask_sentinel

TRUSTS = Sentinel("s", "a", 1, is_master_down=False)
SUSPECTS = replace(TRUSTS, suspects_master=True)
LEADS = replace(TRUSTS, is_failing_over=True)
SWITCHED = replace(TRUSTS, master="b", epoch=2)
HAS_PROMOTED = replace(SWITCHED, is_failing_over=True)


@pytest.fixture
def role_file(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "ansible/roles/valkey/files")
    return importlib.import_module


class Replica:
    """A replica of the master "a" with its fence, on a clock that each step moves by a second."""

    def __init__(self, fence, monkeypatch):
        self.now, self.user, self.addresses = 0.0, "replication", []
        self.info = {
            "master_host": "a",
            "master_link_status": "down",
            "master_sync_in_progress": 0,
            "loading": 0,
        }
        monkeypatch.setattr(fence, "time", SimpleNamespace(monotonic=lambda: self.now))
        self._fence = fence.Fence(lambda _: None)

    def _execute(self, *words):
        match words:
            case "CONFIG", "SET", "masteruser", user:
                self.user = user
            case "REPLICAOF", *address:
                self.addresses.append(address)
            case "INFO", *_:
                return "\n".join(f"{name}:{value}" for name, value in self.info.items())
        return ["masteruser", self.user]

    def is_fenced_after(self, *sentinels, count=3, seconds=1):
        for _ in range(seconds):
            self.now += 1
            self._fence.step(self._execute, lambda: list(sentinels), count, 6379)
        return self.user != "replication"


@pytest.fixture
def replica(role_file, monkeypatch):
    return Replica(role_file("fence"), monkeypatch)


@pytest.mark.parametrize(
    ("sentinels", "count", "is_fenced"),
    [
        ([TRUSTS, SUSPECTS, SUSPECTS], 3, True),
        ([TRUSTS, SUSPECTS], 3, True),
        ([TRUSTS, TRUSTS, SUSPECTS, SUSPECTS], 5, True),
        ([TRUSTS, TRUSTS, SWITCHED], 3, True),
        ([TRUSTS, TRUSTS, SUSPECTS], 3, False),
        ([TRUSTS, TRUSTS, TRUSTS, SUSPECTS, SUSPECTS], 5, False),
        ([TRUSTS, replace(SUSPECTS, master="b", epoch=0)], 3, False),
        ([TRUSTS], 3, False),
        ([], 3, False),
    ],
)
def test_closes_if_a_majority_may_replace_the_master(replica, sentinels, count, is_fenced):
    assert replica.is_fenced_after(*sentinels, count=count) is is_fenced
    assert replica.addresses == ([["a", 0], ["a", 6379]] if is_fenced else [])


def test_stays_closed_while_a_failover_of_the_returned_master_goes_on(replica):
    assert replica.is_fenced_after(SUSPECTS, SUSPECTS)
    assert replica.is_fenced_after(TRUSTS, TRUSTS, LEADS, seconds=60)
    assert replica.is_fenced_after(TRUSTS, TRUSTS, HAS_PROMOTED, seconds=60)
    assert replica.is_fenced_after(TRUSTS, SWITCHED, SWITCHED, seconds=60)


def test_opens_for_the_new_master_before_the_other_sentinels_name_it(replica):
    assert replica.is_fenced_after(SUSPECTS, SUSPECTS)
    replica.info["master_host"] = "b"
    assert not replica.is_fenced_after(SUSPECTS, SUSPECTS, HAS_PROMOTED)


def test_opens_at_once_only_if_every_sentinel_trusts_the_master_again(replica):
    assert replica.is_fenced_after(SUSPECTS, SUSPECTS)
    assert not replica.is_fenced_after(TRUSTS, TRUSTS, TRUSTS)
    for _ in range(2):
        assert replica.is_fenced_after(SUSPECTS, SUSPECTS)
        assert replica.is_fenced_after(TRUSTS, TRUSTS, seconds=5)
    assert not replica.is_fenced_after(TRUSTS, TRUSTS)


def test_lets_a_full_synchronization_finish_and_then_ends_its_link(replica):
    replica.info["master_sync_in_progress"] = 1
    assert replica.is_fenced_after(SUSPECTS, SUSPECTS)
    assert replica.addresses == []
    replica.info |= {"master_sync_in_progress": 0, "master_link_status": "up"}
    assert replica.is_fenced_after(SUSPECTS, SUSPECTS)
    assert replica.addresses


@pytest.mark.parametrize(
    ("flags", "ping_sent", "last_reply", "suspects"),
    [
        ("master", 0, 9_000, False),
        ("master", 1_900, 2_900, False),
        ("master", 2_100, 3_100, True),
        ("master,disconnected", 0, 2_100, True),
        ("s_down,master", 0, 0, True),
    ],
)
def test_a_sentinel_suspects_the_master_well_before_it_calls_it_down(flags, ping_sent, last_reply, suspects):
    state = {"ip": "a", "config-epoch": 1, "flags": flags, "down-after-milliseconds": 5_000}
    state |= {"last-ping-sent": ping_sent, "last-ok-ping-reply": last_reply}
    reply = [str(word) for pair in state.items() for word in pair]
    assert ask_sentinel("s", lambda *_: reply, "results").suspects_master is suspects


def test_a_reply_that_is_cut_anywhere_is_refused(role_file):
    resp, whole = role_file("resp"), b"*3\r\n$-1\r\n:1\r\n$4\r\n7 12\r\n"
    assert resp.reply(io.BytesIO(whole)) == ["", "1", "7 12"]
    for length in range(len(whole)):
        with pytest.raises(ConnectionError):
            resp.reply(io.BytesIO(whole[:length]))
