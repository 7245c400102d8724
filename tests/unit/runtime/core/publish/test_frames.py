"""A message built from a template is byte for byte the one that Celery and py-amqp would send."""

from __future__ import annotations

import contextlib
import contextvars
import itertools
import json
import os
import random
import string
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from unittest import mock

import amqp
import kombu
import pytest
from amqp import spec
from amqp.method_framing import frame_writer
from celery import Celery, Task, signals, signature, uuid
from celery.app import amqp as celery_amqp
from kombu import Exchange, Queue, serialization

from clusterkit.runtime.compat.app import call_path
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish import frames, pipeline
from clusterkit.runtime.core.publish.frames import CapturingProducer, Maker, captured
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.masking import masker

pytestmark = pytest.mark.component
OPTIONS: list[dict[str, Any]] = [
    {},
    {"queue": "other"},
    {"priority": 3, "ignore_result": True},
    {"time_limit": 20, "soft_time_limit": 10, "shadow": "nickname", "group_id": "g", "group_index": 4},
    {"headers": {"tenant": "a", "number": 7}},
    {"argsrepr": "(hidden)", "compression": "zlib"},
    {"tenant": Decimal("1.5"), "user_id": 7},
    {"eta": datetime(2099, 1, 1, tzinfo=UTC)},
    {"root_id": "root", "parent_id": "parent", "reply_to": "queue"},
    {"link": [signature("unit.take", args=(1,)), signature("unit.take") | signature("unit.take")]},
    {"link_error": signature("unit.take", kwargs={"x": [1]}), "compression": "zlib"},
    {"chord": signature("unit.take", immutable=True), "group_id": "g", "group_index": 4},
    {"argsrepr": ""},
    {"kwargsrepr": "", "root_id": ""},
    {"argsrepr": None, "shadow": "100%b %s"},
    {"headers": {"argsrepr": "hidden"}},
    {"headers": {"root_id": "root"}},
    {"correlation_id": "fixed"},
    {"countdown": 10},
    {"expires": 60},
    {"serializer": "pickle"},
    {"serializer": "latin"},
]
ARGUMENTS: list[tuple[tuple[Any, ...], dict[str, Any]]] = [
    ((1, 2), {}),
    ((), {"x": 1.5, "y": None}),
    (('it\'s "text" \u00fc\u20ac', True), {}),
    (([1, [2, [3, [4]]]], {"a": {"b": {}}}), {}),
    (("x" * 5_000, 10**1_500), {}),
    ((Decimal("1.5"), datetime(2020, 1, 1, tzinfo=UTC)), {}),
    ((), {"x": b"\xff", "y": Decimal(2)}),
    ((1.0, "%b \ud800"), {}),
    ((), {"z": 1}),
    (({1},), {}),
]


@pytest.fixture
def app() -> Celery:
    return new_app()


def take(x: Any = None, y: Any = None) -> None:
    """Accept any arguments."""


def new_app() -> Any:
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    exchange = Exchange("celery", type="topic")
    app.conf.task_queues = [Queue(name, exchange, routing_key=name) for name in ("celery", "other")]
    app.conf.task_default_queue = app.conf.task_default_routing_key = "celery"
    app.task(name="unit.take", shared=False)(take)
    return app


def test_task_sent_by_name_has_no_default_priority(app: Celery) -> None:
    with captured(app) as messages:
        app.tasks["unit.take"].delay()
        app.send_task("unit.take")
        app.send_task("unit.take", priority=0)
    assert [message.content.properties.get("priority") for message in messages] == [None, None, 0]


def as_celery_sends(app: Celery, args: Any, kwargs: Any, options: Any, task_id: str) -> Any:
    producer = CapturingProducer(app.connection_for_write())
    app.tasks["unit.take"].apply_async(args, kwargs, task_id=task_id, producer=producer, **options)
    return producer.captured[0]


class Program:
    """A seeded sequence of calls of one task. Between two calls, it changes the app or the calls' objects."""

    def __init__(self, seed: str, stack: contextlib.ExitStack) -> None:
        self.random, self.stack, self.app = random.Random(seed), stack, new_app()  # noqa: S311 - test data
        self.task = self.app.tasks["unit.take"]
        #: What the app's code has seen, in order.
        self.log: list[Any] = []
        self.shared: dict[str, Any] = {"password": "first-password"}
        self.headers: dict[str, Any] = {"tenant": 1}
        self.route: dict[str, Any] = {}
        self.app.conf.task_routes = {"unit.*": self.route}
        self.options = {"headers": self.headers, **self.random.choice(self.random.choice([OPTIONS, [{}]]))}
        self.clock = 1.5e9
        start = datetime(2030, 1, 1, tzinfo=UTC)
        self.app.now = lambda: start + timedelta(seconds=self.clock - 1.5e9)
        stack.enter_context(mock.patch("time.time", self.time))
        stack.enter_context(mock.patch.object(Celery, "thread_oid", "replies"))
        serialization.register("latin", self.dumps, None, "application/x-latin", "latin-1")
        stack.callback(serialization.unregister, "latin")

    def time(self) -> float:
        return self.clock

    def dumps(self, body: Any) -> str:
        self.log.append("dumps")
        return json.dumps(body, default=str, ensure_ascii=False)

    def calls(self) -> Iterator[tuple[str, Any, Any]]:
        for number in range(12):
            self.clock += 0.01
            if self.random.random() < 0.15:
                self.random.choice(self.changes())()
            self.shared["password"] = f"password-{number}"
            own = [((Noisy(self.log), Noisy(self.log)), {}), ([], {"x": self.shared}), ((self.shared,), {})]
            args, kwargs = self.random.choice(self.random.choice([ARGUMENTS, own]))
            task_id = self.random.choice([f"{number:036}", "1", "t", "%b", "é" * 63, "i" * 255])
            yield task_id, args, kwargs

    def changes(self) -> list[Callable[[], object]]:
        app, choose = self.app, self.random.choice
        steps = [
            *((self.task, name) for name in ("apply_async", "shadow_name", "AsyncResult")),
            *((app.amqp, name) for name in ("create_task_message", "send_task_message")),
            *((app, "send_task"), (Celery, "send_task"), (Task, "apply_async"), (app.amqp.router, "route")),
            *((kombu.Producer, "publish"), (kombu.Producer, "_prepare"), (celery_amqp, "saferepr")),
        ]
        return [
            lambda: self.wrap(*choose(steps)),
            lambda: self.connect(choose([signals.before_task_publish, signals.after_task_publish])),
            lambda: self.headers.update(tenant=choose([1, 1.0, True, "b", [1]])),
            lambda: self.route.update(choose([{"queue": "other"}, {"priority": 2}, {"argsrepr": "routed"}])),
            lambda: app.amqp.router.routes.insert(0, lambda _name, args, *_, **__: {"priority": len(args)}),
            lambda: setattr(self.task, *choose([("ignore_result", True), ("typing", False)])),
            lambda: setattr(app.amqp, "argsrepr_maxsize", 9),
            lambda: app.conf.update(choose([{"task_default_queue": "other"}, {"task_repr_maxlevels": 1}])),
        ]

    def wrap(self, owner: Any, name: str) -> None:
        original = getattr(owner, name)

        def wrapper(*args: Any, **options: Any) -> Any:
            self.log.append(name)
            return original(*args, **options)

        wrapper.__module__ = original.__module__
        self.stack.enter_context(mock.patch.object(owner, name, wrapper))

    def connect(self, signal: Any) -> None:
        def receiver(headers: dict[str, Any], **_: Any) -> None:
            self.log.append(headers["id"])
            if signal is signals.before_task_publish:
                headers["number"] = len(self.log)

        signal.connect(receiver, weak=False)
        self.stack.callback(signal.disconnect, receiver)


class Noisy:
    """An argument whose methods record that they have run."""

    def __init__(self, log: list[Any]) -> None:
        self.log = log

    def __repr__(self) -> str:
        self.log.append("repr")
        return f"<{len(self.log)}>"

    def __json__(self) -> int:
        self.log.append("json")
        return len(self.log)

    def __reduce__(self) -> Any:
        return int, (self.__json__(),)


def run(seed: str, *, in_bulk: bool) -> list[Any]:
    """Return the bytes and the event of each message of a program, or the error, and then its log."""
    with contextlib.ExitStack() as stack:
        program, sent = Program(seed, stack), list[Any]()
        maker = Maker(program.app, program.task, program.options)
        for task_id, args, kwargs in program.calls():
            try:
                if in_bulk:
                    made = maker.message(0, task_id, args, kwargs)
                    sent.append((made.target, made.head, made.body, made.notice and made.notice["kwargs"]))
                    continue
                plain = as_celery_sends(program.app, args, kwargs, program.options, task_id)
                content = plain.content
                body = (
                    content.body.encode(content.content_encoding)
                    if type(content.body) is str
                    else content.body
                )
                event = masker.described(content.headers, "", plain.args_body, is_received=False)
                sent.append((plain.target, content._serialize_properties(), body, event["kwargs"]))
            except Exception as error:  # noqa: BLE001 - compared
                sent.append(type(error))
        return [*sent, program.log]


def test_generated_programs_send_and_observe_the_same_as_with_celery(monkeypatch: pytest.MonkeyPatch) -> None:
    copies, copy = itertools.count(), frames.Template.message
    monkeypatch.setattr(frames.Template, "message", lambda *call: (next(copies), copy(*call))[1])
    for number in range(150):
        seed = f"{os.environ.get('TEST_SEED', '0')}-{number}"
        assert run(seed, in_bulk=True) == run(seed, in_bulk=False), seed
    assert next(copies) > 200, "the programs reach the template"


def test_every_method_that_a_template_skips_is_checked(app: Any) -> None:
    task, entered = app.tasks["unit.take"], set[tuple[int, str]]()

    def record(frame: Any, event: str, _: Any) -> None:
        if event == "call":
            entered.add((id(frame.f_locals.get("self", frame.f_locals.get("cls"))), frame.f_code.co_name))

    producer = CapturingProducer(app.connection_for_write())
    task.apply_async(producer=producer)  # fills the caches
    sys.setprofile(record)
    try:
        task.apply_async(producer=producer)
    finally:
        sys.setprofile(None)
    owners = {*map(id, (app, task, type(task), app.amqp, app.amqp.router))}
    methods = {name for owner, name in entered if owner in owners}
    checked = {name for _, names in call_path.CallPath(app, task).steps for name in names}
    assert "send_task" in methods
    clusterkits = {"_plain", "producer_pool", "own_producer_pool"}
    assert methods - checked - {*call_path._CONSTANT} <= clusterkits


def test_a_base_class_keeps_the_template_unless_it_takes_part_in_sending(app: Any) -> None:
    def is_stock(**attributes: Any) -> bool:
        task = app.task(name=uuid(), base=type("Base", (Task,), attributes), shared=False)(take)
        return call_path.CallPath(app, app.tasks[task.name]).is_stock()

    assert is_stock(on_failure=lambda *_: None, __call__=lambda *_: None, time_limit=5)
    assert not is_stock(ignore_result=property(lambda _: True))
    assert not is_stock(_get_exec_options=lambda _: {})


def test_an_apply_async_that_sends_two_messages_loses_neither(app: Any) -> None:
    class Audited(Task):  # type: ignore[type-arg, unused-ignore]
        def apply_async(self, args: Any, kwargs: Any, **options: Any) -> Any:
            if args:
                app.send_task("audit", args, producer=options["producer"])
                super().apply_async(args, kwargs, **options)

    maker = Maker(app, app.task(name="audited", base=Audited, shared=False)(take), {})
    with captured(app) as published:
        made = maker.message(0, "own", (1,), {})
    assert b"audit" in made.head
    assert [message.content.headers["id"] for message in published] == ["own"]
    with pytest.raises(BadInputError, match="dropped or postponed"):
        maker.message(1, "dropped", (), {})


def test_a_copy_of_the_context_does_not_go_on_capturing(app: Celery) -> None:
    with captured(app):
        copied = contextvars.copy_context()
    assert copied.run(lambda: app.amqp.producer_pool) is app.amqp.producer_pool


def test_eager_app_is_rejected(app: Celery) -> None:
    app.conf.task_always_eager = True
    with pytest.raises(BadInputError, match="task_always_eager"):
        Maker(app, app.tasks["unit.take"], {})


@pytest.mark.parametrize("options", [{}, {"queue": "other"}, {"priority": 4}], ids=str)
def test_messages_are_mandatory(app: Celery, options: dict[str, Any]) -> None:
    content = as_celery_sends(app, (), {}, options, uuid())
    assert content.target == pipeline.target("celery", options.get("queue", "celery"), mandatory=True)


class _Transport:
    def __init__(self) -> None:
        self.written = b""
        self.bytes_sent = 0
        self.frame_max = 131_072

    def write(self, data: Any) -> None:
        self.written += bytes(data)


@pytest.mark.parametrize("size", [0, 1, 1_000, 130_000, 131_064, 131_065, 400_000])
def test_frames_equal_py_amqps(size: int) -> None:
    body = "".join(random.Random(size).choices(string.ascii_letters, k=size)).encode()  # noqa: S311
    content = amqp.Message(body, content_type="application/json", application_headers={"id": "1"})
    transport = _Transport()
    where = pipeline.target("celery", "cpu", mandatory=True)
    write = frame_writer(transport, transport)
    write(1, 1, spec.Basic.Publish, where[4:], content)
    message = pipeline.Message(0, "1", where, content._serialize_properties(), body)
    ours = pipeline.frames(message, 1, transport.frame_max)
    assert contents(ours) == contents(transport.written)
    assert all(length <= transport.frame_max for length in lengths(ours))


def split(data: bytes) -> list[bytes]:
    found = []
    while data:
        length = int.from_bytes(data[3:7], "big") + 8
        found.append(data[:length])
        data = data[length:]
    return found


def lengths(data: bytes) -> list[int]:
    return [len(frame) for frame in split(data)]


def contents(data: bytes) -> tuple[list[bytes], bytes]:
    """Return the method frame, the header frame and the joined body."""
    first, second, *rest = split(data)
    assert all(frame[0] == 3 and frame[-1] == 0xCE for frame in rest)
    return [first, second], b"".join(frame[7:-1] for frame in rest)
