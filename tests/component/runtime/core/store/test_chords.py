"""A chord always finishes: with its body, or with an error that reaches callers and error callbacks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from celery import Celery, Signature, Task, chain, chord, group, uuid
from celery.contrib.testing.worker import start_worker
from celery.exceptions import ChordError, Ignore, Reject

from clusterkit.runtime.compat.app.canvas import patch_canvas
from clusterkit.runtime.compat.results import ignored_results
from clusterkit.runtime.monitor.history import results
from tests.support.servers.resultstore import Store

from .test_backend import store

__all__ = ["store"]

#: Seconds to wait for a result on a busy machine.
TIMEOUT = 60
#: How often `count` was called, by its argument.
calls: Counter[str] = Counter()


def login(password: str) -> None:
    raise PermissionError(password)


def expire_result(task: Task, task_id: str) -> str:
    assert task.backend.client.delete(task.backend.get_key_for_task(task_id))
    return "expired"


@pytest.fixture(scope="module")
def app(store: Store) -> Iterator[Celery]:
    """An app with an embedded worker. The task `heard` returns its arguments."""
    patch_canvas()
    ignored_results.patch_ignore_exception()
    app = store.app("worker")

    @app.task(name="fail")
    def fail() -> None:
        raise ValueError("no")

    @app.task(name="fail_first")
    def fail_first(failed: list[bool] = []) -> None:  # noqa: B006 - it remembers
        if not failed:
            failed.append(True)
            raise ValueError("no")

    @app.task(name="ignore")
    def ignore() -> None:
        raise Ignore

    @app.task(name="reject")
    def reject() -> None:
        raise Reject("no", requeue=False)

    @app.task(name="replace", bind=True)
    def replace(task: Task) -> None:
        task.replace(app.signature("add", (1, 2)))

    @app.task(name="quiet", ignore_result=True)
    def quiet(*_: Any) -> str:
        return "quiet"

    @app.task(name="heard")
    def heard(value: Any) -> Any:
        return value

    app.task(name="expire", bind=True)(expire_result)
    app.task(name="login")(login)

    @app.task(name="count")
    def count(counted: str) -> None:
        calls[counted] += 1

    with start_worker(app, pool="solo", perform_ping_check=False):
        yield app


def end(app: Celery, task_id: str) -> Any:
    """Return the result or error of a chord's body, fetched by id."""
    return app.AsyncResult(task_id).get(timeout=TIMEOUT)


@pytest.mark.parametrize("how", ["fail", "ignore", "reject"])
def test_ignore_in_the_header_fails_the_chord(app: Celery, how: str) -> None:
    part = app.signature(how)
    part_id = part.freeze().id
    for header in (
        [app.signature("add", (1, 2)), part],
        [app.signature("add", (1, 2)), chain(app.signature(how), app.signature("heard"), app=app)],
    ):
        sent = chord(header, app.signature("heard"), app=app).apply_async()
        with pytest.raises(ChordError, match=r"^Dependency ") as caught:
            end(app, sent.id)
        assert header[-1] is not part or part_id in str(caught.value)


def test_pages_do_not_show_a_header_tasks_secret_in_the_bodys_failure(app: Celery) -> None:
    header = [app.signature("login", kwargs={"password": "s3cret"}), app.signature("add", (1, 2))]
    sent = chord(header, app.signature("heard"), app=app).apply_async()
    with pytest.raises(ChordError, match="s3cret"):
        end(app, sent.id)
    shown = results.parse(app.backend.get(app.backend.get_key_for_task(sent.id)))
    assert "PermissionError('***')" in shown.error
    assert "s3cret" not in str(shown)


def test_replaced_header_task_has_its_replacements_result(app: Celery) -> None:
    sent = chord([app.signature("add", (1, 2)), app.signature("replace")], app.signature("heard"), app=app)
    assert end(app, sent.apply_async().id) == [3, 3]


def test_ignore_in_a_chain_fails_the_chain(app: Celery) -> None:
    sent = chain(app.signature("ignore"), app.signature("heard"), app=app).apply_async()
    with pytest.raises(RuntimeError, match="raised Ignore"):
        end(app, sent.id)


@pytest.mark.parametrize("how", ["chord", "group | task"])
@pytest.mark.parametrize("inner_body", ["task", "group", "chain", "chord"])
def test_failed_nested_chord_calls_the_outer_error_callback(app: Celery, how: str, inner_body: str) -> None:
    called = app.signature("heard")
    call = called.freeze()
    heard, added = app.signature("heard"), app.signature("add", (1, 2))
    bodies = {
        "task": heard,
        "group": group([heard.clone(), heard.clone()], app=app),
        "chain": chain(heard.clone(), heard.clone(), app=app),
        "chord": chord([heard.clone(), heard.clone()], heard.clone(), app=app),
    }
    inner = chord([app.signature("fail"), added], bodies[inner_body], app=app)
    body = heard.clone().on_error(called)
    header = [inner, added.clone()]
    whole = chord(header, body, app=app) if how == "chord" else group(header, app=app) | body
    sent = whole.apply_async()
    assert end(app, call.id) == sent.id
    with pytest.raises(ChordError):
        end(app, sent.id)


@pytest.mark.parametrize("inner_body", ["task", "group"])
def test_each_error_callback_of_nested_chords_is_called_once(app: Celery, inner_body: str) -> None:
    heard, added = app.signature("heard"), app.signature("add", (1, 2))
    body = heard.clone() if inner_body == "task" else group([heard.clone()], app=app)
    inner = chord([app.signature("fail"), added.clone()], body, app=app)
    with pytest.warns(PendingDeprecationWarning, match="chord_header=False"):  # Celery's default
        inner.link_error(app.signature("count", (f"inner {inner_body}",), immutable=True))
    outer = chord([added.clone(), inner], heard.clone(), app=app)
    with pytest.warns(PendingDeprecationWarning, match="chord_header=False"):  # Celery's default
        outer.link_error(app.signature("count", (f"outer {inner_body}",), immutable=True))
    with pytest.raises(ChordError):
        end(app, outer.apply_async().id)
    assert end(app, app.signature("heard", ("all callbacks have run",)).apply_async().id)
    assert (calls[f"inner {inner_body}"], calls[f"outer {inner_body}"]) == (1, 1)


def test_the_body_gets_a_result_that_has_expired_in_a_nested_header(app: Celery) -> None:
    """Celery reads the results of a nested header from their keys, and passes None for a missing key."""
    early, heard = app.signature("add", (1, 2), task_id=uuid()), app.signature("heard")
    late = chord([app.signature("add", (3, 4))], group(heard.clone(), heard.clone()), app=app)
    expire = app.signature("heard", (0,)) | app.signature("expire", (early.id,), immutable=True)
    sent = chord([early, late, expire], heard.clone(), app=app).apply_async()
    assert end(app, sent.id) == [3, [[7], [7]], "expired"]


def test_a_nested_header_with_an_id_that_gets_no_result_fails_the_chord(app: Celery) -> None:
    """Celery 5.5 and 5.6 can save such an id."""
    group_id, body = uuid(), app.signature("heard", task_id=uuid())
    app.GroupResult(group_id, [app.AsyncResult("never-sent")]).save()
    app.backend.set_chord_size(group_id, 1)
    app.signature("add", (1, 2)).apply_async(group_id=group_id, group_index=0, chord=body)
    with pytest.raises(ChordError, match="never-sent has no result"):
        end(app, body.id)


def test_a_frozen_chord_runs_as_often_as_it_is_applied(app: Celery) -> None:
    body = app.signature("heard", ("body",), immutable=True)
    again = chord([app.signature("fail_first"), app.signature("add", (3, 4))], body, app=app)
    again.freeze()
    with pytest.raises(ChordError):
        end(app, again.apply_async().id)
    # The other part of the run that failed has the same id as that of the next: let it end first.
    assert end(app, app.signature("heard", ("idle",)).apply_async().id) == "idle"
    for _ in range(5):
        app.backend.forget(again.body.id)
        assert end(app, again.apply_async().id) == "body"


@pytest.mark.parametrize(
    ("build", "value"),
    [
        (group, [None, 1]),
        (lambda quiet, heard: group(group(quiet, heard), heard), [None, 1, 1]),
        (lambda quiet, heard: group(quiet, heard).set(ignore_result=False), ["quiet", 1]),
        (lambda quiet, heard: group(quiet.set(ignore_result=False), heard), ["quiet", 1]),
        (lambda quiet, heard: heard | quiet, None),
        (lambda quiet, heard: chord([heard, heard], quiet), None),
        (lambda quiet, heard: chord([heard, heard], group(quiet, heard)), [None, 1]),
    ],
)
def test_waiting_for_an_ignored_result_returns_at_once(
    app: Celery, build: Callable[[Signature, Signature], Signature], value: Any
) -> None:
    quiet, heard = (
        app.signature(name, args, immutable=True) for name, args in (("quiet", ()), ("heard", (1,)))
    )
    assert build(quiet, heard).apply_async().get(timeout=TIMEOUT) == value


@pytest.mark.parametrize("options", [{}, {"ignore_result": True}])
def test_chord_header_stores_results_despite_ignore_result(app: Celery, options: dict[str, bool]) -> None:
    quiet, added = app.signature("quiet"), app.signature("add", (1, 2), immutable=True)
    heard = app.signature("heard")
    heard_id = heard.freeze().id
    inner = chord([added, added.clone()], group(quiet, added.clone()), app=app)
    chord([inner, added.clone()], app.signature("quiet", link=[heard]), app=app).apply_async(**options)
    assert end(app, heard_id) == "quiet"
