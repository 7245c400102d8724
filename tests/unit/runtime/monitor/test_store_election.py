"""The choice of a replica after a lost master. `test_lost_master.py` repeats it with real servers."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from clusterkit.runtime.monitor.catalogue.store_servers import Recovery, StoreDamage, Stores
from clusterkit.runtime.monitor.store_election import Election, Phase, Position, Sentinel, Store, elect

LOST = Store("a", Phase.SILENT)
B = Store("b", Phase.SERVING, "a", 0, is_linked=False, position=Position(2, 7, 5), is_saved=True)
C = replace(B, address="c", position=Position(2, 7, 4))
DOWN = [Sentinel(address, "a", 2, is_master_down=True) for address in "bc"]


@pytest.mark.parametrize("count", [3, 5])
def test_a_winner_without_doubt_has_every_write_that_a_majority_had(count):
    names = "bcde"[: count - 1]
    stream = [Position(1, 9, 9), Position(2, 7, 0), Position(2, 7, 1), Position(2, 8, 0)]
    sentinels = [Sentinel(name, "a", 2, is_master_down=True) for name in names]
    for lengths in itertools.product(range(len(stream)), repeat=len(names)):
        confirmed = sorted(lengths)[-(count // 2)]
        for are_up in itertools.product([True, False], repeat=len(names)):
            stores = [
                replace(B, address=name, position=stream[length]) if is_up else Store(name, Phase.SILENT)
                for name, length, is_up in zip(names, lengths, are_up, strict=True)
            ]
            election = elect([LOST, *stores], sentinels)
            has_current_epoch = any(itertools.compress(lengths, are_up))
            assert (not election.doubt) == (sum(are_up) > count // 2 and has_current_epoch)
            assert election.doubt or lengths[names.index(election.winner)] >= confirmed
            assert elect([*reversed(stores), LOST], sentinels).winner == election.winner


@pytest.mark.parametrize(
    ("change", "doubt"),
    [
        ({"position": None}, "c has no position"),
        ({"is_saved": None}, "c has not reported"),
        ({"is_saved": False}, "c had not saved"),
        ({"position": Position(2, 7, None)}, "the last writes of c cannot be counted"),
        ({"master": "b"}, "during a failover"),
        ({"position": Position(2, 6, None)}, ""),
        ({"position": Position(1, 99, 99), "master": "b"}, ""),
    ],
)
def test_says_why_the_winner_may_lack_a_write(change, doubt):
    election = elect([LOST, B, replace(C, **change)], DOWN)
    assert election.winner == "b"
    assert doubt in election.doubt
    assert bool(doubt) == bool(election.doubt)


def test_a_mark_of_a_failover_that_the_sentinels_do_not_know_is_a_doubt():
    assert "during a failover" in elect([LOST, B, replace(C, position=Position(3, 8, 0))], DOWN).doubt


@pytest.mark.parametrize("phase", [Phase.LOADING, Phase.UNKNOWN])
def test_no_replica_wins_while_a_running_one_may_be_further(phase):
    election = elect([LOST, B, Store("c", phase)], DOWN)
    assert election == Election("a", "", election.doubt)
    assert election.doubt


@pytest.mark.parametrize(
    ("stores", "sentinels"),
    [
        ([Store("a", Phase.LOADING, "a"), B, C], DOWN),
        ([Store("a", Phase.UNKNOWN), B, C], DOWN),
        ([LOST, B, replace(C, is_linked=True)], DOWN),
        ([LOST, B, replace(C, priority=100)], DOWN),
        ([LOST, B, replace(C, master="c")], DOWN),
        ([LOST, B, C], [DOWN[0], replace(DOWN[1], is_master_down=False)]),
        ([LOST, B, C], [DOWN[0], replace(DOWN[1], epoch=1)]),
        ([LOST, B, C], DOWN[:1]),
        ([LOST, B, C], []),
    ],
    ids=[
        "loading",
        "password",
        "linked",
        "promotable",
        "promoted",
        "partition",
        "stale",
        "minority",
        "no-sentinel",
    ],
)
def test_a_look_alike_is_no_lost_master(stores, sentinels):
    assert elect(stores, sentinels) is None


@pytest.mark.parametrize(
    ("damaged", "a", "b", "recovery"),
    [
        ("c", Store("a", Phase.SERVING, "a"), B, Recovery.FROM_MASTER),
        ("c", Store("a", Phase.LOADING, "a"), B, Recovery.NOT_YET),
        ("a", LOST, replace(B, master="b"), Recovery.NOT_YET),
        ("a", LOST, Store("b", Phase.SILENT), Recovery.NOT_YET),
        ("ac", LOST, B, Recovery.NOT_YET),
        ("ac", LOST, Store("b", Phase.UNKNOWN), Recovery.NOT_YET),
        ("abc", LOST, Store("b", Phase.SILENT), Recovery.FROM_OWN_FILES),
    ],
)
def test_damaged_files_stay_while_an_empty_master_could_erase_a_replica(damaged, a, b, recovery):
    stores = Stores({"a": a, "b": b, "c": Store("c", Phase.SILENT)}, tuple(DOWN))
    assert StoreDamage(dict.fromkeys(damaged, "a line")).recovery(stores) is recovery
