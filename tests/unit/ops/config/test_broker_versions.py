"""Validation of RabbitMQ upgrade paths."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config.broker_versions import (
    ERLANG,
    STEPS,
    Offer,
    ends_with_khepri,
    needs_khepri,
    problems,
    validate,
)
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health.preflight import preflight
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials.secrets import generate
from tests.unit.ops.conftest import Inventory

OFFER = Offer(
    host="h1",
    running="4.0.5",
    installed="4.0.5-6+deb13u2",
    candidate="4.0.5-6+deb13u3",
    order="newer",
    erlang="1:27.3.4.1+dfsg-1",
)


def offer(running: str, candidate: str, erlang: str = "1:26.2.5-1", **more: object) -> Offer:
    changed = {"running": running, "installed": running, "candidate": candidate, "erlang": erlang, **more}
    return replace(OFFER, **changed)  # type: ignore[arg-type]


def test_allows_another_build_of_the_same_version() -> None:
    assert problems([OFFER, replace(OFFER, host="h2")]) == []


@pytest.mark.parametrize(
    ("before", "after", "erlang"),
    [
        ("3.10.8", "3.11.28-1", "25.3"),
        ("3.11.18", "3.12.0-1", "25.3"),
        ("3.12.1", "3.13.7-1", "26.2.5"),
        ("3.13.7", "4.0.5-6", "27.3"),
        ("3.13.7", "4.2.0-1", "27.3"),
        ("4.0.5", "4.2.1-1", "27.3"),
        ("4.2.9", "4.3.8-1", "27.3"),
        ("4.3.6", "4.3.7-1", "29.0"),
    ],
)
def test_allows_documented_upgrade_paths(before: str, after: str, erlang: str) -> None:
    assert problems([offer(before, after, f"1:{erlang}+dfsg-1")]) == []


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("4.0.5", "5.0.0-1", "no rolling upgrade from RabbitMQ 4.0.5 to RabbitMQ 5.0.0"),
        ("3.10.8", "4.0.5-6", 'to "3.11", then "3.12", then "3.13", then "4.0", and'),
        ("3.12.0", "4.3.6-1", 'to "3.13", then "4.2", then "4.3", and'),
        ("4.0.5", "4.3.6-1", 'to "4.2", then "4.3", and'),
        ("4.0.5", "4.4.1-1", 'to "4.2", then "4.4", and'),
        ("4.3.6", "5.0.0-1", "no upgrade path is known"),
        ("3.11.9", "3.12.0-1", "needs RabbitMQ 3.11.18 or later"),
    ],
)
def test_rejects_an_undocumented_path_and_names_the_next_version(
    before: str, after: str, expected: str
) -> None:
    (line,) = problems([offer(before, after)])
    assert line.startswith("h1: ")
    assert expected in line


@pytest.mark.parametrize(
    ("running", "order", "due"),
    [
        ("4.0.5", "newer", True),
        ("4.0.5", "same", False),
        ("4.0.4", "same", True),
        ("4.0.5", "older", False),
    ],
)
def test_node_is_due_if_its_package_was_upgraded_without_a_restart(
    running: str, order: str, due: bool
) -> None:
    assert offer(running, "4.0.5-6", installed="4.0.5-6", order=order).due is due


def test_rejects_a_restart_into_an_unsupported_version() -> None:
    (line,) = problems([offer("3.12.1", "4.0.5-6", installed="4.0.5-6", order="same")])
    assert 'to "3.13", then "4.0"' in line


def test_rejects_a_downgrade() -> None:
    (line,) = problems([replace(OFFER, candidate="3.9.0-1", order="older")])
    assert "3.9.0-1 is older than the installed 4.0.5-6+deb13u2" in line
    assert "does not support downgrades" in line


def test_requires_feature_flags_only_for_a_new_series() -> None:
    flags = ("stream_filtering",)
    (line,) = problems([offer("3.13.7", "4.0.5-6", flags=flags)])
    assert "these are disabled: stream_filtering" in line
    assert "clusterkit broker restart" in line
    assert problems([offer("4.0.5", "4.0.9-1", flags=flags)]) == []


def test_rejects_an_incompatible_erlang() -> None:
    (old,) = problems([offer("3.13.7", "4.0.5-6", "1:25.3.2+dfsg-1")])
    assert "needs Erlang 26.2, but would get 1:25.3.2" in old
    (new,) = problems([offer("3.12.1", "3.13.7-1", "1:27.0+dfsg-1")])
    assert "does not run on Erlang 27" in new


def test_rejects_different_candidates_across_hosts() -> None:
    (line,) = problems([OFFER, replace(OFFER, host="h2", candidate="4.0.9-1")])
    assert "h1 4.0.5-6+deb13u3, h2 4.0.9-1" in line


def test_rejects_incompatible_running_versions() -> None:
    done = offer("3.12.0", "3.12.0", order="same", host="h1")
    left = offer("3.10.8", "3.12.0", order="same", host="h2")
    assert "the cluster mixes RabbitMQ 3.10 and 3.12, which is not supported" in problems([done, left])[0]


def test_allows_resuming_a_partial_upgrade() -> None:
    done = offer("4.0.5", "4.0.5-6", "27.3", order="same", host="h1")
    assert problems([done, offer("3.13.7", "4.0.5-6", "27.3", host="h2")]) == []


def test_every_target_series_has_an_erlang_range() -> None:
    oldest = min(version for version, _, _ in ERLANG)
    assert all((*after, 0) >= oldest for _, after in STEPS)


def test_rejects_untested_versions_unless_the_inventory_allows_them() -> None:
    newer = offer("4.3.6", "4.4.1-1", "1:29.1")
    with pytest.raises(PreflightError) as refused:
        validate([newer], allow_untested=False)
    assert "h1: RabbitMQ 4.4.1 is newer than RabbitMQ 4.3" in str(refused.value)
    assert "`allow_untested: true`" in str(refused.value)
    (warning,) = validate([newer, replace(newer, host="h2")], allow_untested=True)
    assert "Run the drills first" in warning
    assert validate([OFFER], allow_untested=True) == ()


PACKAGE = {"version": "", "candidate": "4.3.7-1", "order": "newer", "versions": {}}


@pytest.mark.parametrize(
    ("others", "erlang", "refused"),
    [
        ("", "1:29.1", ""),
        ("4.3.6", "1:29.1", ""),
        ("4.0.5", "1:29.1", "no rolling upgrade from RabbitMQ 4.0.5"),
        ("4.2.9", "1:27.3", "upgrade the running brokers first"),
        ("", "1:25.2", "needs Erlang 27.0"),
    ],
)
def test_new_broker_must_be_compatible_with_the_others_and_its_erlang(
    others: str, erlang: str, refused: str
) -> None:
    package = {**PACKAGE, "changes": {"rabbitmq-server": "4.3.7-1", "erlang-base": erlang}}
    found = problems([Offer.of_new("h4", package, others)])
    assert refused in "".join(found)
    assert bool(found) == bool(refused)


def test_an_upgrade_to_4_2_ends_with_khepri() -> None:
    assert ends_with_khepri([offer("4.0.5", "4.2.5-1")], ())
    assert not ends_with_khepri([offer("4.0.5", "4.1.8-1")], ())
    assert not ends_with_khepri([offer("4.2.9", "4.3.8-1")], ())  # it migrates first
    assert not ends_with_khepri([offer("4.0.5", "4.2.5-1")], ["rabbitmq_federation"])
    assert ends_with_khepri([offer("4.0.5", "4.2.9-1")], ["rabbitmq_federation"])


def test_a_cluster_that_runs_4_2_with_mnesia_is_migrated_once() -> None:
    upgraded = Offer("h1", "4.2.9", "4.2.9-1", "4.2.9-1", "same", "27.3")
    assert ends_with_khepri([upgraded], ())
    assert not ends_with_khepri([replace(upgraded, khepri=True)], ())


def test_migrates_to_khepri_only_before_the_first_broker_leaves_4_2() -> None:
    assert needs_khepri([offer("4.2.9", "4.3.8-1")])
    assert needs_khepri([offer("4.2.9", "4.4.1-1")])
    assert not needs_khepri([offer("4.0.5", "4.2.9-1")])
    assert not needs_khepri([offer("4.3.8", "4.3.8-1"), offer("4.2.9", "4.3.8-1")])


@pytest.mark.parametrize(("refused", "fixed"), [("4.2.6", "4.2.7"), ("4.3.0", "4.3.1")])
def test_refuses_a_version_that_external_nodes_cannot_use(refused: str, fixed: str) -> None:
    offers = [offer("4.2.5", f"{refused}-1", "27.3")]
    with pytest.raises(PreflightError, match=f"h1: external node gpu cannot use RabbitMQ {refused}"):
        validate(offers, allow_untested=True, external=["gpu"])
    assert validate(offers, allow_untested=False) == ()
    assert validate([offer(refused, f"{fixed}-1", "27.3")], allow_untested=False, external=["gpu"]) == ()


def test_refuses_external_nodes_on_such_a_running_version(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    inventory.nodes("name: all, queues: [default, cpu]", "name: gpu, queues: [io], external: true")
    api = Mock(version=lambda: "4.3.0", listing=lambda _: None)
    monkeypatch.setattr(session, "broker_of", lambda *_: api)
    report = preflight._of_broker(Servers(inventory.load(), generate()), probe=False)
    with pytest.raises(PreflightError, match=r"external node gpu cannot use RabbitMQ 4\.3\.0"):
        report.refuse()
