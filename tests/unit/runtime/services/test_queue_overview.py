"""The numbers of the Queues page, from RabbitMQ's statistics and the workers' reports in a real store."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from resultstore import Store, running

from clusterkit.runtime._queues import overview, pausing
from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.services.flower.site import Site


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as one:
        yield one


def row(store: Store, name: str, *, out: float = 10, growth: float = 0, **more: Any) -> dict[str, Any]:
    """Return the overview of a queue with 600 ready messages, as Flower's user reads it."""
    item = {"name": name, "messages_ready": 600, "messages_unacknowledged": 50, "consumers": 1}
    item |= {"message_stats": {"ack_details": {"avg_rate": out}}, "messages_details": {"avg_rate": growth}}
    found = overview.read(
        lambda _: [item | more], store_client(store.file("flower"), retry_for=0), [name], "/"
    )
    return dict(found["queues"][0])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"growth": -4}, {"in_rate": 6, "wait": 60, "empty_in": 150, "problem": ""}),
        ({"growth": 5}, {"in_rate": 15, "wait": 60, "empty_in": None}),
        ({"message_stats": [], "effective_policy_definition": []}, {"out_rate": 0}),  # it never had an ack
        ({"out": 0}, {"wait": None, "empty_in": None}),
        ({"messages_ready": 0}, {"wait": 0, "empty_in": 0}),
        ({"messages_ready": 0, "consumers": 0}, {"wait": None, "empty_in": 0, "problem": ""}),
        ({"consumers": 0, "growth": -4}, {"wait": None, "empty_in": None, "problem": "has no consumer"}),
        (
            {"effective_policy_definition": {"max-length": 600}},
            {"problem": "is full with 600 messages, and publishers are refused"},
        ),
    ],
)
def test_estimates_and_problems(store: Store, given: dict[str, Any], expected: dict[str, Any]) -> None:
    assert expected.items() <= row(store, "plain", **given).items()


def test_a_queue_without_statistics_is_unknown_instead_of_empty(store: Store) -> None:
    flower = store_client(store.file("flower"), retry_for=0)
    new, missing = overview.read(lambda _: [{"name": "new"}], flower, ["new", "missing"], "/")["queues"]
    assert (new["ready"], new["problem"], missing["problem"]) == (None, "", "is not declared")


def test_adds_up_running_and_deferred_tasks(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    counted, now = counters.Counters(), time.monotonic()
    for queue, seconds in (("io", 30), ("io", 600), ("io", 600), ("cpu", 600)):
        counted.returns(queue, seconds)
    with monkeypatch.context() as later:
        later.setattr(time, "monotonic", lambda: now + 300)
        deferred = counted.still_deferred()
    worker = store_client(store.file("worker"), retry_for=0)
    common: dict[str, Any] = {"pool": "prefork", "release": "r1", "slots": 8, "final": False, "tasks": {}}
    counters.write(worker, "io@h1", counters.Report(busy=4, queues=("io",), deferred=deferred, **common))
    both = counters.Report(busy=3, queues=("cpu", "io"), running={"cpu": 2, "io": 1}, **common)
    counters.write(worker, "both@h1", both)
    assert {"running": 5, "deferred": 2}.items() <= row(store, "io").items()


def test_the_pages_user_pauses_a_queue_once_and_only_with_a_reason(store: Store) -> None:
    admin = store_client(store.file("retry"), retry_for=0)
    with pytest.raises(BadInputError, match="the reason is empty"):
        pausing.save(admin, "mail", "ann", " ")
    assert [pausing.save(admin, "mail", who, "an\noutage") for who in ("ann", "ben")] == [True, False]
    found = row(store, "mail", consumers=0)
    assert (found["paused"]["who"], found["paused"]["reason"], found["problem"]) == ("ann", "an outage", "")
    assert admin.delete(pauses.PREFIX + "mail")


@pytest.fixture
def site(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    for role in ("flower", "retry"):
        (tmp_path / role).write_text(json.dumps(store.file(role).to_json()))
    monkeypatch.setenv(CONFIG_VARIABLE, str(tmp_path / "flower"))
    return Site(str(tmp_path / "retry"), "http://127.0.0.1:1/api/")


def test_a_resumed_queue_is_no_problem_until_the_statistics_can_show_its_consumers(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, now = site.file.queues[0], time.monotonic()
    item = {"name": name, "messages_ready": 3, "messages_unacknowledged": 0, "consumers": 0}
    monkeypatch.setattr(site.broker, "query", lambda _: [item])
    monkeypatch.setattr(time, "monotonic", lambda: now)
    for age, problem in ((1, ""), (60, overview.UNSERVED)):
        site.resumed[name] = now - age
        assert site.queues()["queues"][0]["problem"] == problem


@pytest.mark.parametrize("kept", [9, 10])
def test_the_pages_report_a_full_queue_of_failed_tasks(
    site: Site, monkeypatch: pytest.MonkeyPatch, kept: int
) -> None:
    assert site.problems() == ["the broker does not answer"]
    failed = {"name": FAILED, "messages_ready": kept, "effective_policy_definition": {"max-length": 10}}
    monkeypatch.setattr(site.broker, "nodes", list)
    monkeypatch.setattr(site.broker, "queues", lambda: [failed])
    assert ["drops the oldest" in one for one in site.problems()] == [True] * (kept == 10)
