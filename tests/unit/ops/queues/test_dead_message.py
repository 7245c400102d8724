"""Parsing and selecting dead-lettered messages, including malformed ones."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from kombu.compression import compress

from clusterkit.ops.queues.transport import Message
from clusterkit.runtime.contract.failure_record import Failure
from clusterkit.runtime.contract.headers import DEATHS, FAILURE, RELEASE
from clusterkit.runtime.contract.x_death import REASONS
from clusterkit.runtime.core.store.rejections import Rejection
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.queues.dead_message import DeadLetter, Reason, Selection

DIED = datetime(2026, 1, 2, 3, 4, 5)  # noqa: DTZ001 - as py-amqp gives it
DEATH = {"queue": "cpu", "reason": "rejected", "count": 2, "time": DIED}
DELAY = {"queue": "celery_delayed_3", "reason": "expired", "count": 1, "time": DIED}


def dead_letter(body: bytes = b"[[1], {}, {}]", deaths: Any = None, **more: Any) -> DeadLetter:
    headers = {"task": "shop.ping", "id": "1234-5678", "x-death": deaths or [DEATH, DELAY], **more}
    properties = {"content_type": "application/json", "content_encoding": "utf-8"}
    return DeadLetter.of(Message(body, properties, headers), {"shop.ping": "(host, note=..., **more)"})


def test_parses_the_task_queue_and_reason() -> None:
    found = dead_letter(b'[[1, "two"], {"a": 3}, {"chord": null}]')
    assert (found.name, found.task, found.queue) == ("1234-5678", "shop.ping", "cpu")
    assert (found.reason, found.times, found.died) == (Reason.REJECTED, 2, DIED.replace(tzinfo=UTC))
    assert found.arguments == '[1, "two"] {"a": 3}'


@pytest.mark.parametrize(("before", "times"), [(1, 3), (4, 6), ("many", 2), (None, 2)])
def test_counts_deaths_before_a_replay(before: Any, times: int) -> None:
    assert dead_letter(**{DEATHS: before}).times == times


@pytest.mark.parametrize(
    ("args", "kwargs", "listed"),
    [
        ("('pin',)", "{'key': 1}", "('pin',) {'key': 1}"),
        ("(***)", "{'key': 1}", "(***) {'key': 1}"),
        ("('pin',)", "{***}", "('pin',) {***}"),
        ("", "", ""),
    ],
)
def test_lists_no_arguments_that_the_caller_hid(args: str, kwargs: str, listed: str) -> None:
    found = dead_letter(b'[["pin"], {"key": 1}, {}]', argsrepr=args, kwargsrepr=kwargs)
    assert found.arguments == found.to_json(redact=False)["arguments"] == listed


def test_prefers_the_last_death_header() -> None:
    last: dict[str, Any] = {"x-last-death-queue": "cpu"}
    found = dead_letter(b"", [DELAY, DEATH], **last)
    assert found.queue == "cpu"


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("rejected", Reason.REJECTED),
        ("delivery_limit", Reason.DELIVERY_LIMIT),
        ("expired", Reason.EXPIRED),
        ("maxlen", Reason.FULL),
        ("something new", Reason.UNKNOWN),
    ],
)
def test_maps_the_brokers_reasons(reason: str, expected: Reason) -> None:
    found = dead_letter(deaths=[{**DEATH, "reason": reason}])
    assert found.reason is expected
    assert found.error == expected.description


def test_adds_the_workers_reason_and_redacts_message_data() -> None:
    rejected = DeadLetter(
        **{**vars(dead_letter()), "worker": Rejection("DecodeError", "near: secret", "cpu@h1")}
    )
    assert rejected.error == "rejected by the worker cpu@h1: DecodeError: near: secret"
    assert "secret" not in str(rejected.to_json(redact=True))
    shown = DeadLetter(
        **{**vars(rejected), "message": Message(b"secret", {}, {"argsrepr": "secret", "task": "t"})}
    )
    assert "secret" not in str(shown.to_json(redact=True, whole=True, raw=True))
    assert "secret" in str(shown.to_json(redact=False, whole=True, raw=True))


@pytest.mark.parametrize(
    ("body", "headers", "shown"),
    [
        (b"\xff\xfe", {}, "(2 bytes, not JSON)"),
        (b"{", {}, "(1 byte, not JSON)"),
        (b"[[], {}, {}]", {}, "none"),
        (b"", {"argsrepr": "\x1b[2J"}, r"'\x1b[2J'"),
        (b"[" * 100_000, {}, "(100,000 bytes, not JSON)"),
        (b'[["\\ud800"], {}, {}]', {}, r"""'["\ud800"]'"""),
        (b"not gzip", {"compression": "application/x-gzip"}, "(8 bytes, not JSON)"),
    ],
)
def test_escapes_unprintable_bodies(body: bytes, headers: dict[str, Any], shown: str) -> None:
    assert dead_letter(body, **headers).arguments == shown


@pytest.mark.parametrize("name", [None, "", "\x1b]0;evil", 7, ["a"], {"b": 1}, b"\xff"])
def test_names_a_message_without_a_valid_id_by_its_content(name: Any) -> None:
    found = dead_letter(id=name)
    assert found.name.isprintable()
    assert found.name == dead_letter(id=name).name


def test_reads_protocol_1_tasks_from_the_body() -> None:
    found = dead_letter(b'{"task": "shop.old", "id": "o1", "args": [1], "kwargs": {}}', task=None, id=None)
    assert (found.task, found.arguments) == ("", '["***"]'), "a header that is there counts, even if empty"
    bare = DeadLetter.of(Message(found.message.body, {}, {}), {"shop.old": "(number)"})
    assert (bare.task, bare.id, bare.arguments) == ("shop.old", "o1", "[1]")


def test_accepts_malformed_death_headers() -> None:
    assert dead_letter(deaths=[{"count": "many", "queue": 1}]).times == 1
    found = dead_letter(deaths="nonsense")
    assert (found.queue, found.died, found.reason) == ("", None, Reason.UNKNOWN)


def test_detects_expired_tasks() -> None:
    assert dead_letter(expires="2020-01-01T00:00:00+00:00").has_expired
    assert not dead_letter(expires="2999-01-01T00:00:00+00:00").has_expired
    assert not dead_letter(expires="soon").has_expired


def test_selection_requires_all_fields_to_match() -> None:
    assert Selection().matches(dead_letter())
    assert Selection(task="shop.ping", queue="cpu", reason=Reason.REJECTED).matches(dead_letter())
    assert not Selection(task="shop.ping", queue="io").matches(dead_letter())
    assert Selection(names=("12",)).matches(dead_letter())


def test_selects_failed_tasks_by_their_release_or_sender_and_everything_by_its_period() -> None:
    died = DIED.replace(tzinfo=UTC)
    during = Selection(release="r2", periods=((died, died),))

    def failed(release: str, sender: str = "") -> DeadLetter:
        failure = Failure("KeyError", "", "", "cpu@h1", "cpu", died.isoformat(), release)
        return DeadLetter.of(Message(b"", {}, {FAILURE: failure.to_header(), RELEASE: sender}))

    found = [failed("r1"), failed("r2"), failed(""), failed("r1", sender="r2")]
    assert [*map(Selection(release="r2").matches, found)] == [False, True, False, True]
    for periods, expected in (((), False), (during.periods, True)):
        assert Selection(release="r2.1", periods=periods).matches(found[1]) is expected
    assert all(map(during.matches, found))
    reasons = [
        reason for reason in REASONS if during.matches(dead_letter(deaths=[DEATH | {"reason": reason}]))
    ]
    assert reasons == ["rejected", "delivery_limit"]
    assert not during.matches(dead_letter(deaths=[DEATH | {"time": DIED.replace(second=6)}]))


def test_prefix_must_be_unique_and_an_exact_name_wins() -> None:
    names = ["ab", "abc", "b1", "b2", "c1", "c1"]
    Selection(names=("ab", "b1", "c")).check(names)
    assert Selection(names=("ab", "c")).exact(names) == {"ab", "c1"}
    with pytest.raises(BadInputError, match="b1, b2"):
        Selection(names=("b",)).check(names)
    with pytest.raises(BadInputError, match="no dead letter 'x'"):
        Selection(names=("x",)).check(names)


def test_an_id_that_a_filter_excludes_is_not_reported_as_unknown() -> None:
    with pytest.raises(BadInputError, match="no dead letter '12' that matches the filters"):
        Selection(("12",), task="other").check([])


def test_finds_the_followers_in_a_later_group() -> None:
    group = b'{"subtask_type": "group", "kwargs": {"tasks": [{"options": {"task_id": "member"}}]}}'
    assert dead_letter(b'[[], {}, {"chain": [%b]}]' % group).followers == ["member"]


def test_finds_the_followers_in_a_compressed_chain() -> None:
    body, compression = compress(b'[[], {}, {"chain": [{"options": {"task_id": "next"}}]}]', "zlib")
    assert dead_letter(body, compression=compression).followers == ["next"]
    assert dead_letter(b"corrupt", compression=compression).followers == []
