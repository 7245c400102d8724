"""An app and its workload, which `sidebyside` runs on stock Celery and on a cluster.

`python -m differentialapp SECONDS` sends the workload of `$VARIANT`, and waits that long for it. Each process
appends what it observes to the file `$RUNS`, as JSON lines of [aspect, id, field, value]. A task's id is
`VARIANT.CASE.NAME`.
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from billiard.process import current_process
from celery import Celery, Signature, Task, chain, chord, signals
from celery.exceptions import Ignore, Reject
from celery.schedules import crontab
from celery.utils.log import get_task_logger
from keptsettings import VARIANTS

# As Django does with `TIME_ZONE`. Adelaide has daylight saving time, and is half an hour off the hour.
os.environ["TZ"] = "ACST-9:30ACDT,M10.1.0,M4.1.0/3"
time.tzset()

VARIANT, RUNS = os.environ["VARIANT"], Path(os.environ["RUNS"])
#: Seconds of a time limit. Only a task that waits forever gets one.
LIMIT = 3
DAY = timedelta(days=1)

app = Celery("differentialapp", broker=os.environ["OWN_REDIS"], backend=os.environ["OWN_REDIS"])
app.conf.update(VARIANTS[VARIANT])
app.conf.beat_schedule = {
    name: {
        "task": "step",
        "schedule": schedule,
        "last_run_at": datetime.now(UTC) - 3 * DAY,
        "options": {"task_id": f"{VARIANT}.beat.{name}"},
    }
    # The crontab's last time was 12 hours ago.
    for name, schedule in {"due": DAY, "late": crontab(0, (datetime.now(UTC).hour + 17) % 24)}.items()
}
HANDLER = logging.NullHandler()
if VARIANT != "old":  # it would silence Flower
    logging.root.addHandler(HANDLER)


def record(*fields: Any) -> None:
    with RUNS.open("a") as runs:
        runs.write(json.dumps(fields, default=repr) + "\n")


def count(*fields: str) -> int:
    """Return the number of records that start with ``fields``."""
    return RUNS.read_text().count(json.dumps(fields)[:-1])


# What the app observes


def note(task_id: str, event: str, detail: Any = "") -> None:
    detail = type(detail).__name__ if isinstance(detail, BaseException) else detail
    process = "main" if current_process().name == "MainProcess" else "pool"  # each has its own order
    record("signals", task_id, process, f"{event} {detail}".strip())


def on_signal(signal: Any, sender: Any, **given: Any) -> None:
    if given.get("state", "") is None:  # a process that is being killed may not get this far
        return
    request: Any = given.get("request") or getattr(sender, "request", None)
    details = [given[name] for name in ("state", "exception", "expired") if name in given]
    note(given.get("task_id") or given.get("id") or request.id, signal.name, *details)


def on_publish(signal: Any, headers: dict[str, Any], body: Any, **_: Any) -> None:
    record("signals", headers.get("id") or body["id"], signal.name, "sent")


for signal_name in (
    "prerun",
    "postrun",
    "success",
    "retry",
    "failure",
    "revoked",
    "unknown",
    "internal_error",
):
    getattr(signals, f"task_{signal_name}").connect(on_signal)
if VARIANT == "rare":  # a receiver turns the fast path off
    signals.task_received.connect(
        lambda request, **_: record("signals", request.id, "task_received", "received"), weak=False
    )
signals.before_task_publish.connect(on_publish)
signals.after_task_publish.connect(on_publish)


@signals.worker_init.connect  # type: ignore[untyped-decorator]
def prefer_the_fast_path(**_: Any) -> None:
    """Make tasks count as short even on a busy machine."""
    if "clusterkit" in sys.modules:
        from clusterkit.runtime.worker.execute import batches  # noqa: PLC0415

        vars(batches).update(SPAN=1.0, FAST_PATH_INTERVAL=1.0)


class Agent:
    """The class of `worker_agent`."""

    def __init__(self, _connection: Any) -> None:
        pass

    def start(self) -> None:
        note(f"{VARIANT}.worker", "agent")

    def stop(self) -> None:
        pass


class Recorded(Task):
    """Records the calls of its handlers."""

    def before_start(self, task_id: str, *_: Any) -> None:
        note(task_id, "before_start")

    def on_success(self, _result: Any, task_id: str, *_: Any) -> None:
        note(task_id, "on_success")

    def on_retry(self, error: Exception, task_id: str, *_: Any) -> None:
        note(task_id, "on_retry", error)

    def on_failure(self, error: Exception, task_id: str, *_: Any) -> None:
        note(task_id, "on_failure", error)

    def after_return(self, state: str, _result: Any, task_id: str, *_: Any) -> None:
        note(task_id, "after_return", state)


# The tasks


def fail(_task: Task) -> None:
    raise KeyError("failed")


def ignore(_task: Task) -> None:
    raise Ignore


def reject(_task: Task) -> None:
    raise Reject("rejected", requeue=False)


def report_progress(task: Task) -> None:
    task.update_state(state="PROGRESS", meta={"done": 1})
    raise Ignore


def run_eagerly(task: Task) -> str:
    app.tasks["step"].apply(task_id=f"{task.request.id}.success")
    try:
        app.tasks["step"].apply(kwargs={"do": "fail"}, task_id=f"{task.request.id}.failure")
    except KeyError:
        return "propagated"
    return "returned"


def look_around(task: Task) -> dict[str, Any]:
    get_task_logger(__name__).info("logged by [%s]", task.request.id)
    print(f"printed by [{task.request.id}]", flush=True)  # noqa: T201
    return {
        **{name: name in sys.modules for name in ("colorsys", "wave")},
        "handler": HANDLER in logging.root.handlers,
        "state": task.backend.get_state(task.request.id),
        "control_queue_ttl": app.control.mailbox.get_queue("node").message_ttl,
    }


def crash_once(task: Task) -> None:
    if count("request", task.request.id) == 1:
        os.kill(os.getpid(), signal.SIGKILL)


ACTIONS: dict[str, Callable[[Any], Any]] = {
    **{
        function.__name__: function
        for function in (fail, ignore, reject, report_progress, run_eagerly, look_around)
    },
    "crash_once": crash_once,
    "hang": lambda _: threading.Event().wait(),
    "retry": lambda task: task.retry(exc=TimeoutError()),
    "retry_later": lambda task: task.request.retries or task.retry(countdown=1),
    "replace": lambda task: task.replace(app.signature("step", ["replaced"])),
    "send": lambda task: app.tasks["step"].apply_async(task_id=f"{task.request.id}.child").id,
    "repeat": lambda _: "x" * 300,
}


def step(task: Task, *inputs: Any, do: str = "") -> Any:
    request = {name: value for name, value in vars(task.request).items() if not name.startswith("_")}
    for name in ("callbacks", "errbacks", "chain"):
        request[name] = [step["options"].get("task_id") for step in request.get(name) or ()]
    request["chord"] = task.request.chord and task.request.chord["options"]["task_id"]
    request["protocol"] = 2 if request.get("lang") else 1
    record("request", task.request.id, "", request)
    if any(frame.f_code.co_filename.endswith("fast_path.py") for frame, _ in traceback.walk_stack(None)):
        record("progress", task.request.id, "fast path", True)
    return ACTIONS[do](task) if do else list(inputs)


def errback(request: Any, error: Exception, _traceback: Any) -> None:
    note(request.id, "errback", error)


#: Task name -> options. None means the app's default.
OPTIONS: dict[str, dict[str, Any]] = {
    "step": {},
    "routed": {},
    "timed": {"time_limit": LIMIT},
    "softly_timed": {"soft_time_limit": LIMIT},
    "limited": {"rate_limit": None if VARIANT == "rare" else "1/h"},
    "unstored": {"ignore_result": None},
    "unseen": {"send_events": False, "trail": False},
    "automatic": {"autoretry_for": (KeyError,), "max_retries": 2, "retry_backoff": False},
    "tuned": {
        "acks_late": False,
        "compression": "zlib",
        "expires": DAY.total_seconds(),
        "priority": 1,
        "resultrepr_maxsize": 20,
        "throws": (KeyError,),
        "track_started": True,
        "typing": False,
    },
}
BASE = {"bind": True, "base": Recorded, "ignore_result": False, "rate_limit": 0, "default_retry_delay": 0}
for task_name, own in OPTIONS.items():
    app.task(step, name=task_name, **BASE | own)
app.task(errback, name="errback")


# The workload


class Case:
    """Builds the signatures of one part of the workload, and knows which of them get a final state."""

    def __init__(self, name: str) -> None:
        self.id = f"{VARIANT}.{name}"
        self.awaited: list[str] = []

    def __call__(
        self, name: Any, *args: Any, task: str = "step", ends: bool = True, **kwargs: Any
    ) -> Signature:
        self.awaited += [f"{self.id}.{name}"] * ends
        return app.signature(task, args, kwargs, task_id=f"{self.id}.{name}")


def success(new: Case) -> None:
    new(1, [[1]]).delay()
    new("long", do="repeat").delay()
    new("parent", do="send").delay()
    new("parent.child")
    new("options").apply_async(headers={"own": "header"}, shadow="shadowed", own="property")
    new("hidden", "secret").apply_async(argsrepr="(...)")


def failure(new: Case) -> None:
    new(1, do="fail").on_error(app.signature("errback")).delay()
    new("rejected", do="reject").delay()
    new("progress", do="report_progress", ends=False).delay()


def retries(new: Case) -> None:
    new("exhausted", do="retry").delay()
    new("later", do="retry_later").delay()
    new("automatic", task="automatic", do="fail").delay()


def options(new: Case) -> None:
    new("long", task="tuned", do="repeat").delay()
    new("expected", task="tuned", do="fail").delay()
    new("retries", task="tuned", do="retry").delay()
    new("unseen", task="unseen", do="send").delay()
    new("unseen.child")


def limits(new: Case) -> None:
    new("hard", task="timed", do="hang").on_error(app.signature("errback")).delay()
    new("soft", task="softly_timed", do="hang").delay()


def crash(new: Case) -> None:
    new(1, do="crash_once").delay()


def delays(new: Case) -> None:
    new("countdown").apply_async(countdown=1)
    new("naive").apply_async(eta=datetime.now(UTC).replace(tzinfo=None) + timedelta(seconds=2))


def distant(new: Case) -> None:
    new(1, ends=False).apply_async(countdown=400_000_000)


def undeliverable(new: Case) -> None:
    new("expired").apply_async(expires=datetime.now(UTC) - DAY)
    new("unknown", task="unknown").delay()


def chains(new: Case) -> None:
    chain(new(1, 1).set(priority=2), new(2, do="replace"), new(3)).delay()
    chain(new("failed", do="fail"), new("skipped")).delay()
    new("linked").apply_async(link=new("callback"))


def chords(new: Case) -> None:
    chord([new(1, 1), new(2, 2)], new("body")).delay()


def failed_chord(new: Case) -> None:
    canvas = chord([new(1), new(2, do="fail")], new("body"))
    canvas.link_error(app.signature("errback"))
    canvas.delay()


def unfinished(new: Case) -> None:
    waiting = new("waiting", ends=False).set(countdown=DAY.total_seconds())
    chord([new(1), waiting], new("body", ends=False)).delay()


def ignored(new: Case) -> None:
    chain(new(1, do="ignore", ends=False), new(2, ends=False)).delay()


def unstored(new: Case) -> bool:
    new("failure", task="unstored", do="fail").delay()
    return bool(new("success", task="unstored", ends=False).delay().ignored)


def rate(new: Case) -> None:
    new(1, task="limited").delay()
    new(2, task="limited", ends=VARIANT == "usual").delay()


def eager(new: Case) -> None:
    new(1, do="run_eagerly").delay()


def environment(new: Case) -> None:
    new(1, do="look_around").delay()


def routes(new: Case) -> None:
    new("name", task="routed").delay()
    new("key").apply_async(exchange="default", routing_key="own.key")


def priorities(new: Case) -> None:
    """On Redis, the lower number is the more urgent."""
    for number, priority in enumerate([7] * 40 + [3] * 20):
        new(f"{priority}-{number}", task="routed").apply_async(priority=priority)


def beat(new: Case) -> None:
    new("due")  # the scheduler sends it


def exhausted(new: Case) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(5):
            stack.enter_context(app.connection_or_acquire())


def cached(new: Case) -> bool:
    app.backend.get_task_meta(f"{VARIANT}.success.1")
    return bool(app.backend.is_cached(f"{VARIANT}.success.1"))


def revoked(new: Case) -> None:
    app.control.revoke(f"{new.id}.1")
    node = {"usual": "default", "rare": "cpu"}[VARIANT] + ".z@localhost"
    app.control.inspect([node], timeout=float(sys.argv[1])).ping()  # the worker has the revoke
    new(1).delay()


def last(new: Case) -> None:
    """A worker has one process, so it has finished all earlier tasks once it has run this one."""
    new(1).apply_async(priority=9)


_EVERYWHERE: list[Callable[[Case], Any]] = [
    *(success, failure, retries, options, limits, crash, delays, distant, undeliverable, chains, chords),
    *(failed_chord, unfinished, ignored, unstored, rate, eager, environment),
]
#: Variant -> the cases that are sent before the worker starts, and those that are sent after them.
CASES: dict[str, tuple[list[Callable[[Case], Any]], ...]] = {
    "usual": ([priorities, *_EVERYWHERE, routes, beat, exhausted], [cached, revoked]),
    "rare": (_EVERYWHERE, [cached, revoked]),
    "old": ([success, failure, retries], []),
}


def send(cases: list[Callable[[Case], Any]]) -> list[str]:
    """Send ``cases``, record what their caller sees, and return the ids to wait for."""
    awaited: list[str] = []
    for case in cases:
        new = Case(case.__name__)
        try:
            record("caller", new.id, "", case(new))
            awaited += new.awaited
        except Exception as error:
            logging.getLogger(__name__).exception("case %s", new.id)
            record("caller", new.id, "", type(error).__name__)
    return awaited


def wait(ids: list[str], deadline: float) -> None:
    """Wait for the final states of ``ids``. One that never comes shows as a difference."""
    for task_id in ids:
        while not app.AsyncResult(task_id).ready() and time.monotonic() < deadline:
            time.sleep(0.2)


def main() -> None:
    if os.environ.get("CLUSTERKIT_CONFIG"):
        from clusterkit.runtime import configure  # noqa: PLC0415

        configure(app)
    first, second = CASES[VARIANT]
    wait_for = functools.partial(wait, deadline=time.monotonic() + float(sys.argv[1]))
    awaited = send(first)
    record("progress", VARIANT, "sent", True)
    wait_for(awaited)
    wait_for(send(second))
    wait_for(send([last]))


if __name__ == "__main__":
    main()
