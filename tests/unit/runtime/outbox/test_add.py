"""`outbox.add` stores the messages of `apply_async` in the caller's transaction."""

from __future__ import annotations

import time
from typing import Any

import pytest
from celery import Celery, chain, group, signature
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from clusterkit.runtime import outbox
from clusterkit.runtime._publish import frames
from clusterkit.runtime._setup import protect
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.queues import DELAY, queues
from clusterkit.runtime.errors import BadInputError, MessageTooLargeError, PublishTimeoutError
from clusterkit.runtime.outbox.database import MESSAGES, run
from clusterkit.runtime.outbox.relay import Row

OPTIONS: dict[str, dict[str, Any]] = {
    "none": {},
    "a queue and a priority": {"queue": "celery", "priority": 4},
    "headers and a limit": {"headers": {"tenant": "a"}, "time_limit": 30},
    "links": {"link": [signature("unit.take", args=(1,))], "link_error": signature("unit.take")},
    "compression": {"compression": "zlib", "argsrepr": "(hidden)"},
}


@pytest.fixture
def app() -> Celery:
    """An app without a broker, so that any publish raises."""
    app = protect(Celery("unit", broker="amqp://127.0.0.1:1", set_as_current=False))
    app.conf.update(
        task_queues=queues(["celery"], declare=False),
        task_default_routing_key="celery",
        clusterkit_publish_deadline=0.1,
    )

    @app.task(name="unit.take", shared=False)
    def take(x: Any = None, y: Any = None) -> None:
        """Accept any arguments."""

    return app


def rows(engine: Engine) -> list[Row]:
    return [
        Row(*values) for values in run(engine, f"SELECT {', '.join(Row._fields)} FROM {MESSAGES} ORDER BY id")
    ]


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
def test_a_row_is_the_message_that_apply_async_sends(
    app: Celery, engine: Engine, options: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: 1.5e9)  # messages carry a timestamp
    take = app.tasks["unit.take"].s(1, y="text").set(task_id="one", **options)
    with frames.captured(app) as expected:
        take.apply_async()
    with Session(engine) as session, session.begin():
        result = outbox.add(take, session)
    found, wanted = rows(engine)[0].message(), expected[0].to_message(1)
    assert result.id == found.id == "one"
    assert (found.target, found.head, found.body) == (wanted.target, wanted.head, wanted.body)
    assert found.priority == wanted.priority


def test_a_rollback_discards_the_message(app: Celery, engine: Engine) -> None:
    with Session(engine) as session:
        outbox.add(app.tasks["unit.take"].s(1), session)
        session.rollback()
    assert rows(engine) == []


def test_the_first_messages_of_chains_and_groups_are_added(app: Celery, engine: Engine) -> None:
    take = app.tasks["unit.take"]
    app.conf.task_send_sent_event = True
    with engine.begin() as connection:
        outbox.add(chain(take.si(1), take.si(2), app=app), connection)
        outbox.add(group([take.si(3), chain(take.si(4), take.si(5), app=app)], app=app), connection)
    assert [row.task for row in rows(engine)] == ["unit.take"] * 3
    with pytest.raises(PublishTimeoutError):  # afterwards the app publishes directly again
        take.delay(6)


def test_a_delay_counts_from_the_call(app: Celery, engine: Engine) -> None:
    with engine.begin() as connection:
        outbox.add(app.tasks["unit.take"].s(1).set(countdown=100), connection)
    row = rows(engine)[0]
    assert seconds(row) == 100
    assert seconds(row._replace(added_at=row.added_at - 60)) == 40
    assert seconds(row._replace(added_at=row.added_at - 3600)) == 1


def seconds(row: Row) -> int:
    """Return the delay that the message would have if it were sent now."""
    delay = DELAY.search(row.message().target.decode("latin-1"))
    assert delay
    return int(delay[0].replace(".", ""), 2)


def test_a_message_that_is_too_large_is_refused_at_once(app: Celery, engine: Engine) -> None:
    with engine.begin() as connection, pytest.raises(MessageTooLargeError, match=r"unit\.take"):
        outbox.add(app.tasks["unit.take"].s("x" * MAX_MESSAGE_SIZE), connection)
    assert rows(engine) == []


def test_an_app_without_the_kits_settings_is_refused(engine: Engine) -> None:
    other = Celery("other", broker="memory://", set_as_current=False)
    with engine.begin() as connection, pytest.raises(BadInputError, match="'other' is not configured"):
        outbox.add(signature("unit.take", app=other), connection)


def test_an_async_session_is_refused_with_advice(app: Celery) -> None:
    class Session:
        async def execute(self, *_: Any) -> None: ...

    with pytest.raises(BadInputError, match="asynchronous") as refused:
        outbox.add(app.tasks["unit.take"].s(1), Session())
    assert "run_sync" in refused.value.next_step
