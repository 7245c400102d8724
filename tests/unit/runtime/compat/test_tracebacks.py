"""The `einfo` of a task is the same with and without the patch. `TEST_VERSIONS` runs these tests too."""

from __future__ import annotations

import pickle
import runpy
import traceback
import weakref
from collections.abc import Callable
from typing import Any

import billiard.einfo
import pytest
from celery import Celery, Task, signals
from celery.app.trace import build_tracer
from celery.exceptions import Ignore, Reject, Retry

from clusterkit.runtime.compat.worker import tracebacks
from clusterkit.runtime.worker.execute import runs

einfo: Any = billiard.einfo
#: From a second copy of billiard's module, because an earlier test may have applied the patch.
UNPATCHED = runpy.run_path(einfo.__file__)["_Code"].__init__
STANDARD = runpy.run_path(traceback.__file__)


@pytest.fixture(autouse=True)
def _unpatch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(einfo._Code, "__init__", UNPATCHED)
    monkeypatch.setattr(
        traceback.StackSummary, "format_frame_summary", STANDARD["StackSummary"].format_frame_summary
    )
    monkeypatch.setattr(traceback, "_get_code_position", STANDARD["_get_code_position"])


def act(action: str, depth: int = 0) -> None:
    if depth:
        act(action, depth - 1)
    if action == "chain":
        try:
            act("fail")
        except LookupError as error:
            raise ValueError(action) from error
    errors = {"retry": Retry(exc=LookupError("no row"), when=5), "reject": Reject("no"), "ignore": Ignore()}
    raise errors.get(action, LookupError("no row"))


def contents(value: Any) -> Any:
    """Return the classes and attributes of an `einfo` and of its frames, as comparable data."""
    if isinstance(value, BaseException):
        return type(value), str(value), contents(getattr(value, "exc", None)), contents(value.__cause__)
    if type(value).__module__ != einfo.__name__:
        return value
    return type(value), {name: contents(attribute) for name, attribute in vars(value).items()}


def described(info: Any) -> Any:
    return contents(info), traceback.format_tb(info.tb)


def observe(action: str, depth: int, send: Callable[[Any], Any]) -> list[tuple[str, Any]]:
    """Run a task, and return each `einfo` that its handlers, the signals and the main process receive."""
    seen: list[tuple[str, Any]] = []

    class Observed(Task):
        def on_failure(self, *details: Any) -> None:
            seen.append(("handler", described(details[-1])))

        on_retry = on_failure

    def receive(**details: Any) -> None:
        seen.append(("signal", described(details["einfo"])))

    app = Celery(backend="cache+memory://", set_as_current=False)
    task = app.task(act, base=Observed, shared=False, lazy=False)
    for signal in (signals.task_failure, signals.task_retry):
        signal.connect(receive, sender=task)  # weakly, so until this function returns
    outcome = build_tracer(task.name, task, app=app)("id", (action, depth), {}, {"id": "id"})
    received = pickle.loads(pickle.dumps(send(outcome.retval)))  # noqa: S301
    return [*seen, ("main process", described(received))]


@pytest.mark.parametrize(
    ("action", "depth"),
    [("fail", 0), ("fail", 130), ("chain", 1), ("retry", 0), ("reject", 0), ("ignore", 0)],
)
def test_einfo_equals_that_of_unpatched_billiard(action: str, depth: int) -> None:
    """130 frames are more than billiard copies by default."""
    expected = observe(action, depth, lambda outcome: outcome)
    assert len(expected) == (1 if action in {"reject", "ignore"} else 3)
    tracebacks.patch_code_copies()
    tracebacks.patch_frame_texts()
    for _ in ("read", "remembered"):
        assert observe(action, depth, runs.Failure) == expected


def test_two_errors_in_one_line_keep_their_carets_and_variables() -> None:
    def formatted(first: float, second: float, *, variables: bool) -> str:
        with pytest.raises(ZeroDivisionError) as raised:
            _ = 1 / first + 1 / second
        frames = traceback.TracebackException.from_exception(raised.value, capture_locals=variables).stack
        return "".join(frames.format()).partition("raised =")[0]

    cases = [(0, 1, False), (1, 0, False), (0, 1, True), (0.0, 1, True)]
    expected = [formatted(*case[:2], variables=case[2]) for case in cases]
    tracebacks.patch_frame_texts()
    assert [formatted(*case[:2], variables=case[2]) for case in cases] == expected
    assert len(set(expected)) == len(cases)


def failure_in(filename: str) -> Any:
    try:
        exec(compile("1 / 0", filename, "exec"))  # noqa: S102
    except ZeroDivisionError:
        return einfo.ExceptionInfo()


def test_equal_code_in_two_files_keeps_each_file_name() -> None:
    tracebacks.patch_code_copies()
    names = [failure_in(name).tb.tb_next.tb_frame.f_code.co_filename for name in ("a.py", "b.py")]
    assert names == ["a.py", "b.py"]


def test_editing_one_traceback_changes_no_other() -> None:
    tracebacks.patch_code_copies()
    for _ in range(3):
        code = failure_in("a.py").tb.tb_frame.f_code
        assert code.co_name == "failure_in"
        code.co_name = "edited"


def test_an_einfo_that_the_app_pickles_does_not_need_clusterkit() -> None:
    tracebacks.patch_code_copies()
    info = failure_in("a.py")
    assert tracebacks.__name__.encode() not in pickle.dumps(info)


def test_generated_code_is_not_kept_forever() -> None:
    tracebacks.patch_code_copies()
    code = compile("1", "generated.py", "eval")
    einfo._Code(code)
    reference = weakref.ref(code)
    del code
    for _ in range(tracebacks.MAX_FUNCTIONS):
        einfo._Code(compile("1", "generated.py", "eval"))
    assert reference() is None
