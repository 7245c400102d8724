"""Groups and chords on a real RabbitMQ and Valkey. The reference is Celery's loop of confirmed publishes."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import itertools
import json
import logging
import os
import random
import re
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

import pytest
from amqp import Channel, ChannelError
from celery import Celery, Task, chain, chord, group, signals
from celery.app.task import Context
from celery.exceptions import SoftTimeLimitExceeded, TaskRevokedError
from kombu import Producer, serialization
from kombu.exceptions import EncodeError

from clusterkit.runtime import configure
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.headers import ENTRY, SENT
from clusterkit.runtime.contract.queues import EXCHANGE
from clusterkit.runtime.core.publish import pipeline
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.errors import MessageTooLargeError, PublishTimeoutError
from tests.support.clusters.faults import OF_A_PUBLISH, Faults, of
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually

LIVE = {"queues": {"default": {}, "cpu": {}, "io": {"max_length": 10}}}
SIZE = 12
LATER = datetime.now(UTC) + timedelta(days=1)


@pytest.fixture
def faults(live: LiveCluster) -> Iterator[Faults]:
    with of(live) as found:
        for queue in LIVE["queues"]:
            found.channel.queue_purge(queue)
        yield found


def nothing(*_args: Any, **_kwargs: Any) -> None:
    """Stand for a task that no worker runs."""


def app_of(faults: Faults, role: str = "producer") -> Any:
    """Return an app with the tasks `one` and `other`, whose broker connections pass through the tap."""
    app, file = configure(Celery("groups")), faults.cluster.file(role)
    for name in ("one", "other"):
        app.task(name=name, shared=False)(nothing)
    join(app, replace(file, broker_url=faults.tapped(file.broker_url)))
    if role == "producer":
        app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT
    return app


@pytest.fixture
def app(faults: Faults) -> Iterator[Any]:
    with app_of(faults) as made:
        yield made


def taken(faults: Faults, queue: str = "default") -> list[Any]:
    """Remove and return the messages in ``queue``."""
    return list(iter(lambda: faults.channel.basic_get(queue, no_ack=True), None))


def numbers(faults: Faults, queue: str = "default") -> list[Any]:
    return [json.loads(message.body)[0][0] for message in taken(faults, queue)]


def members(app: Any, count: int = SIZE, **options: Any) -> list[Any]:
    return [app.tasks["one"].s(number).set(**options) for number in range(count)]


def stamped(canvas: Any) -> Any:
    canvas.stamp(batch="a")
    return canvas


def generated(app: Any) -> Iterator[Any]:
    """Yield seeded runs of similar members, and change the objects that they share in between."""
    choose = random.Random(os.environ.get("TEST_SEED", "0")).choice  # noqa: S311 - test data
    values = [1, 1.0, True, 0.0, -0.0, "", "Größe", None, [1], {"a": 1}]
    headers, shared, link = dict[str, Any](), list[Any](), app.tasks["other"].s([])
    options = [
        *({}, {"headers": headers}, {"link": link}, {"argsrepr": ""}, {"serializer": "latin"}),
        *({"expires": LATER, "headers": {ENTRY: "nightly"}}, {"priority": 3}, {"tenant": shared}),
    ]
    for chosen in options * 2:
        for _ in range(SIZE):
            headers["tenant"] = choose(values)
            shared[:] = link.args[0][:] = [choose(values)]
            yield app.tasks["one"].s(choose([shared, *values])).set(**chosen)


CANVASES: dict[str, Callable[[Any], Any]] = {
    "generated": lambda app: group(generated(app)),
    "plain": lambda app: group(members(app)),
    "generator": lambda app: group(member for member in members(app)),
    "by name": lambda app: group(app.signature("elsewhere", (n,), {"é": [n]}) for n in range(SIZE)),
    "options": lambda app: group(members(app, priority=7, time_limit=5, expires=LATER, headers={"a": 1})),
    "compressed": lambda app: group(members(app, compression="zlib")),
    "hidden arguments": lambda app: group(members(app, argsrepr="(...)")),
    "own header": lambda app: group(members(app, headers={"argsrepr": "hidden"})),
    "stamps": lambda app: stamped(group(members(app))),
    "own ids": lambda app: group(member.set(task_id=f"é{n:035}") for n, member in enumerate(members(app))),
    "equal but different": lambda app: group(
        [member for value in (1, True, 1.0) for member in members(app, link=app.tasks["other"].s(value))]
    ),
    "two tasks": lambda app: group([*members(app), *(app.tasks["other"].s(n) for n in range(SIZE))]),
    "two queues": lambda app: group([*members(app), *members(app, queue="cpu"), *members(app)]),
    "chord": lambda app: chord(members(app), app.tasks["other"].s().on_error(app.tasks["one"].si())),
    "chains": lambda app: group(chain(member, app.tasks["other"].s()) for member in members(app)),
    "chords": lambda app: group([chord(members(app), app.tasks["other"].s()), *members(app)]),
    "chunks": lambda app: app.tasks["one"].chunks([(n,) for n in range(3 * SIZE)], 3),
}


@pytest.mark.parametrize("name", CANVASES)
def test_sends_the_same_messages_as_celerys_loop(
    faults: Faults, app: Any, name: str, request: pytest.FixtureRequest
) -> None:
    serialization.register(
        "latin", functools.partial(json.dumps, ensure_ascii=False), None, "text/x", "latin-1"
    )
    request.addfinalizer(functools.partial(serialization.unregister, "latin"))

    def sent() -> list[str]:
        CANVASES[name](app).apply_async()
        found = [message for queue in ("default", "cpu") for message in taken(faults, queue)]
        for message in found:
            assert message.headers.pop(SENT)
            message.properties["expiration"] = "expiration" in message.properties
        return anonymous([repr((message.properties, message.body)) for message in found])

    pipelined = sent()
    del app.clusterkit_send_group
    assert pipelined == sent()
    assert len(pipelined) >= SIZE


def anonymous(texts: list[str]) -> list[str]:
    """Replace each UUID with the number of its first appearance."""
    seen: dict[str, str] = {}
    pattern = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
    return [pattern.sub(lambda match: seen.setdefault(match[0], f"<{len(seen)}>"), text) for text in texts]


def test_a_task_is_announced_with_the_arguments_that_were_sent(
    app: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reusing() -> Iterator[Any]:
        row: dict[str, Any] = {}
        for number in range(SIZE):
            row.update(number=number, password=f"s3cret-{number}-pw", note=f"has s3cret-{number}-pw")
            yield (row,)

    events: list[Any] = []
    monkeypatch.setattr(announcer, "send", lambda *event: events.append(event[-1]["args"]))
    submit_many(app.tasks["one"], reusing())
    for args in reusing():
        app.tasks["one"].apply_async(args)
    assert events[:SIZE] == events[SIZE:]
    assert len({*events}) == SIZE


def test_a_context_that_was_copied_during_a_group_sends_confirmed_calls(faults: Faults, app: Any) -> None:
    contexts = []
    app.conf.task_routes = [lambda *_, **__: contexts.append(contextvars.copy_context())]
    group(members(app, 2)).delay()
    with faults.missing_route(EXCHANGE), pytest.raises(ChannelError, match="NO_ROUTE"):
        contexts[0].run(app.tasks["other"].delay)


@pytest.mark.parametrize("owner", [Producer, Channel])
def test_a_group_does_not_bypass_a_replaced_method_of_kombu_or_py_amqp(
    faults: Faults, app: Any, owner: Any
) -> None:
    name = "_publish" if owner is Producer else "_basic_publish"
    app.tasks["one"].delay(-1)  # a channel's first message always goes through py-amqp
    with mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name)) as replaced:
        group(members(app)).delay()
    assert (replaced.call_count, numbers(faults)) == (SIZE, [*range(-1, SIZE)])


def test_waits_only_for_the_last_confirm_and_reuses_its_channel(faults: Faults, app: Any) -> None:
    def withholding() -> Iterator[Any]:
        with faults.withheld_confirm():
            yield from members(app)
            eventually(lambda: "withheld" in faults.tap.events, what="a confirm is withheld", every=0.01)
        yield from members(app, 3)  # Celery sends a member once it knows the next

    group(withholding()).delay()
    assert faults.cluster.waiting("default") == SIZE + 3
    for _ in range(3):
        app.tasks["one"].delay(0)
        group(members(app)).delay()
    with app.producer_or_acquire() as producer:
        assert len(producer.connection.connection.channels) == 3, "with the default channel and channel 0"
    assert len(taken(faults)) == SIZE + 3 + 3 * (SIZE + 1)


@pytest.mark.parametrize("fault", OF_A_PUBLISH)
def test_a_chord_that_is_not_confirmed_raises_and_the_next_is_sent(
    faults: Faults, app: Any, fault: str
) -> None:
    canvas = chord(members(app), app.tasks["other"].s())
    canvas.delay()
    with app.producer_or_acquire() as producer:
        producer.deadline = 2
    with getattr(faults, fault)(EXCHANGE), pytest.raises((PublishTimeoutError, ChannelError)) as raised:
        chord(members(app), app.tasks["other"].s()).delay()
    faults.wait_for(OF_A_PUBLISH[fault])
    error: Any = raised.value
    assert "that were sent and will run" in error.__notes__[-1]
    assert len(error.members_sent) < SIZE
    arrived = {message.headers["id"] for message in taken(faults)[SIZE:]}
    assert {member.id for member in error.members_sent.values()} <= arrived

    producer.deadline = WAIT_TIMEOUT
    result = group(members(app)).delay()
    assert {member.id for member in result} <= {message.headers["id"] for message in taken(faults)}


def test_a_queue_that_fills_up_raises_with_the_members_that_were_sent(faults: Faults, app: Any) -> None:
    def has_sent(count: int) -> bool:
        return faults.tap.events.count("publish") >= count

    def filling() -> Iterator[Any]:
        for number in range(500):
            yield app.tasks["one"].s(number).set(queue="io")
            if "nack" in faults.tap.events:
                return
            eventually(functools.partial(has_sent, number - 2), what="the members are sent", every=0.01)

    with app.producer_or_acquire() as producer:
        producer.deadline = 5
    with pytest.raises(PublishTimeoutError) as raised:
        chord(filling(), app.tasks["other"].s()).delay()
    error: Any = raised.value
    assert error.members_sent
    assert {*error.members_sent} <= {*numbers(faults, "io")} <= {*error.members_sent, *error.members_unknown}


def test_a_nested_chord_that_was_sent_in_part_is_unknown(faults: Faults, app: Any) -> None:
    first = app.tasks["one"]
    with pytest.raises(ChannelError, match="NO_ROUTE") as raised:
        group(
            first.s(0),
            chord([first.s(1).set(queue="nowhere"), first.s(2)], first.s()),
            first.s(3).set(queue="nowhere"),
        )()
    error: Any = raised.value
    ran = numbers(faults)
    assert [*error.members_sent] == [0]
    assert [*error.members_unknown] == [1] * (2 in ran)


def test_nested_canvases_need_no_second_producer(faults: Faults, app: Any) -> None:
    app.conf.broker_pool_acquire_timeout = 1
    first = app.tasks["one"]
    with contextlib.ExitStack() as held:
        for _ in range(app.producer_pool.limit - 1):
            held.enter_context(app.producer_or_acquire())
        group(
            first.s(0),
            chord([first.s(1), first.s(2)], first.s()),
            first.s(3) | first.s(),
            first.s(4).set(retry=False),
        )()
    assert numbers(faults) == [0, 1, 2, 3, 4]


def test_an_immutable_exception_of_a_generator_reaches_the_caller(app: Any) -> None:
    @dataclass(frozen=True)
    class FrozenError(Exception):
        pass

    def failing() -> Iterator[Any]:
        yield from members(app, 3)
        raise FrozenError

    with pytest.raises(FrozenError):
        group(failing()).delay()


def test_a_task_waits_for_a_full_queue_and_says_so(
    faults: Faults, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pipeline, "_LOG_INTERVAL", 0.1)
    caplog.set_level(logging.WARNING)
    with app_of(faults, "worker") as app:
        sender = threading.Thread(target=group(members(app)).delay, daemon=True)
        with faults.full_queue(EXCHANGE):
            sender.start()
            eventually(lambda: "a queue is full" in caplog.text, what="the warning", every=0.05)
            assert sender.is_alive()
            faults.channel.queue_bind("default", EXCHANGE, "default")
            faults.channel.queue_unbind("always-full", EXCHANGE, "#")
            sender.join(WAIT_TIMEOUT)
    assert {*numbers(faults)} == {*range(SIZE)}


def test_resends_the_unconfirmed_members_after_a_lost_connection(faults: Faults, app: Any) -> None:
    def cutting() -> Iterator[Any]:
        first, rest = members(app, 4 * SIZE)[:SIZE], members(app, 4 * SIZE)[SIZE:]
        yield from first
        with faults.lost_connection():
            yield rest.pop(0)
            faults.wait_for("cut")
        yield from rest

    group(cutting()).delay()
    assert {*numbers(faults)} == {*range(4 * SIZE)}
    app.tasks["one"].delay("after")
    assert numbers(faults)[-1] == "after"


@pytest.mark.parametrize("position", [2, SIZE - 1])
@pytest.mark.parametrize(
    ("bad", "header", "kind"),
    [
        (object(), "", EncodeError),
        ("x" * 2**24, "", MessageTooLargeError),
        (1, "x" * 2**17, MessageTooLargeError),
    ],
    ids="abc",
)
def test_a_bad_member_leaves_the_earlier_ones_confirmed(  # noqa: PLR0913, PLR0917
    faults: Faults, app: Any, position: int, bad: Any, header: str, kind: type[Exception]
) -> None:
    signatures = members(app)
    signatures[position] = app.tasks["one"].s(bad).set(headers={"note": header})
    with pytest.raises(kind) as raised:
        group(signatures).delay()
    error: Any = raised.value
    assert {n: member.id for n, member in error.members_sent.items()} == dict(
        enumerate(message.headers["id"] for message in taken(faults))
    )
    assert (len(error.members_sent), error.members_unknown) == (position, {})
    assert f"will run: {position} (positions 0-{position - 1}); that may run: none" in error.__notes__[-1]


def test_a_bad_nested_member_does_not_repeat_the_earlier_ones(faults: Faults, app: Any) -> None:
    task = app.tasks["one"]
    bad = task.s(object()) | task.s()
    with pytest.raises(EncodeError):
        group(task.s(0), bad).delay()
    assert (faults.tap.events.count("publish"), numbers(faults)) == (1, [0])


def test_a_failing_generator_leaves_the_earlier_members_confirmed(faults: Faults, app: Any) -> None:
    with pytest.raises(ZeroDivisionError) as raised:
        group(app.tasks["one"].s(number, 1 / (SIZE - number)) for number in range(2 * SIZE)).delay()
    error: Any = raised.value
    assert ([*error.members_sent], error.members_unknown) == (numbers(faults), {})
    assert error.members_sent


def test_a_soft_time_limit_does_not_wait_for_confirms(faults: Faults, app: Any) -> None:
    def interrupted() -> Iterator[Any]:
        yield from members(app, 3)
        raise SoftTimeLimitExceeded

    with faults.withheld_confirm(), pytest.raises(SoftTimeLimitExceeded) as raised:
        group(interrupted()).delay()
    assert vars(raised.value)["members_unknown"]


@contextlib.contextmanager
def receiving(signal: Any, receiver: Callable[..., object]) -> Iterator[None]:
    signal.connect(receiver, weak=False)
    try:
        yield
    finally:
        signal.disconnect(receiver)


def test_signals_and_routers_see_every_member(faults: Faults, app: Any) -> None:
    counter, after = itertools.count(), list[str]()
    with (
        receiving(signals.before_task_publish, lambda headers, **_: headers.update(number=next(counter))),
        receiving(signals.after_task_publish, lambda headers, **_: after.append(headers["id"])),
    ):
        result = group(members(app)).delay()
    assert [message.headers["number"] for message in taken(faults)] == [*range(SIZE)]
    assert after == [member.id for member in result]

    with app_of(faults) as routed:
        routed.conf.task_routes = [
            lambda _name, args, *_, **__: {"queue": "cpu" if args[0] % 2 else "default"}
        ]
        group(members(routed)).delay()
    assert numbers(faults, "cpu") == [*range(1, SIZE, 2)]


@pytest.mark.parametrize("in_bulk", [False, True], ids=["group", "submit_many"])
@pytest.mark.parametrize(
    "method",
    [
        *("Task.apply_async", "task.apply_async", "Task.shadow_name", "Celery.send_task", "app.send_task"),
        *("amqp.create_task_message", "amqp.send_task_message", "Producer.publish"),
    ],
)
def test_a_replaced_method_sees_every_member(faults: Faults, app: Any, method: str, in_bulk: bool) -> None:
    task, (owner, name) = app.tasks["one"], method.split(".")
    owners = {
        "Task": Task,
        "task": task,
        "Celery": Celery,
        "app": app,
        "amqp": app.amqp,
        "Producer": Producer,
    }
    original, calls = getattr(owners[owner], name), []

    def replacement(*args: Any, **options: Any) -> Any:
        calls.append(args)
        return original(*args, **options)

    replacement.__module__ = original.__module__
    with mock.patch.object(owners[owner], name, replacement):
        if in_bulk:
            submit_many(task, [(number,) for number in range(SIZE)], app=app)
        else:
            group(members(app)).delay()
    assert (len(calls), numbers(faults)) == (SIZE, [*range(SIZE)])


def test_a_custom_apply_async_and_a_generators_own_calls_wait_for_their_confirms(
    faults: Faults, app: Any
) -> None:
    depths = []

    class Counting(Task):  # type: ignore[type-arg, unused-ignore]
        def apply_async(self, *args: Any, **options: Any) -> Any:
            result = super().apply_async(*args, **options)
            depths.append(faults.tap.events[-1])
            return result

    def sending() -> Iterator[Any]:
        yield from members(app, 2)
        with faults.missing_route(EXCHANGE), pytest.raises(ChannelError, match="NO_ROUTE"):
            app.tasks["other"].delay()

    custom = app.task(name="custom", base=Counting, shared=False)(nothing)
    group([*members(app), *map(custom.s, range(SIZE, 2 * SIZE)), app.tasks["one"].s(2 * SIZE)]).delay()
    assert depths == ["confirm"] * SIZE
    assert numbers(faults) == [*range(2 * SIZE + 1)]
    group(sending()).delay()
    assert numbers(faults) == [0, 1]


def finish(worker: Any, message: Any, outcome: Any) -> None:
    """Store the outcome of a header task, as a worker does."""
    headers = message.headers
    request = Context({**headers, **json.loads(message.body)[2]})
    worker.backend.mark_as_done(headers["id"], outcome, request)


def calls_of(faults: Faults, command: str) -> int:
    with app_of(faults, "operator") as operator:
        return int(operator.backend.client.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0))


def test_a_wait_for_a_chord_reads_the_header_in_bulk(faults: Faults, app: Any) -> None:
    result = chord(members(app, 300), app.tasks["other"].s()).delay()
    header = result.parent
    before = calls_of(faults, "get")
    header.maybe_throw()
    assert calls_of(faults, "get") == before
    with app_of(faults, "operator") as operator:
        operator.backend.client.zadd(revokes.KEY, {header[250].id: 1})
        with pytest.raises(TaskRevokedError):
            result.get(timeout=WAIT_TIMEOUT)
        operator.backend.mark_as_failure(header[200].id, KeyError("first"))
        with pytest.raises(KeyError, match="first"):
            result.get(timeout=WAIT_TIMEOUT)


def test_results_that_arrive_before_and_during_a_wait_are_complete_and_unsubscribed(
    faults: Faults, app: Any
) -> None:
    size = 700
    result = chord(members(app, size), app.tasks["other"].s()).delay()
    messages = taken(faults)
    with app_of(faults, "worker") as worker, app_of(faults, "operator") as operator:

        def work(part: slice) -> None:
            for message in messages[part]:
                finish(worker, message, message.headers["group_index"] * 2)

        work(slice(100))
        rest = threading.Thread(target=work, args=(slice(100, None),))
        rest.start()
        assert result.parent.get(timeout=WAIT_TIMEOUT) == [2 * number for number in range(size)]
        rest.join()
        assert numbers(faults) == [[2 * number for number in range(size)]], "the body was sent once"
        keys = [app.backend.get_key_for_task(member.id) for member in result.parent]
        assert None not in operator.backend.client.mget(keys)
        eventually(
            lambda: sum(count for _, count in operator.backend.client.pubsub_numsub(*keys)) <= 1,
            what="no more stale subscriptions than live ones",
        )


def test_the_result_of_a_group_that_was_frozen_before_it_was_sent_arrives(faults: Faults, app: Any) -> None:
    canvas = group(members(app))
    frozen, result = canvas.freeze(), canvas.delay()
    with app_of(faults, "worker") as worker:

        def work() -> None:
            for message in taken(faults):
                finish(worker, message, 1)

        assert result.get(timeout=WAIT_TIMEOUT, on_interval=work) == [1] * len(frozen)


def test_on_a_shared_backend_each_wait_gets_the_messages_of_its_own_tasks(faults: Faults, app: Any) -> None:
    app.conf.result_backend_thread_safe = True
    results = [group(members(app, 2)).delay() for _ in range(3)]
    seen: list[list[Any]] = [[] for _ in results]
    waits = [
        threading.Thread(target=result.get, kwargs={"timeout": WAIT_TIMEOUT, "on_message": own.append})
        for result, own in zip(results, seen, strict=True)
    ]
    for wait in waits:
        wait.start()
    with app_of(faults, "worker") as worker:

        def report() -> bool:
            for result in results:
                worker.backend.store_result(result[0].id, None, "PROGRESS")
            return all(seen)

        eventually(report, what="every wait gets a progress message", every=0.05)
        for message in taken(faults):
            finish(worker, message, 1)
    for wait, result, own in zip(waits, results, seen, strict=True):
        wait.join()
        assert {meta["task_id"] for meta in own} <= {member.id for member in result}
