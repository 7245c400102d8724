"""An app with the tasks of the examples in `examples.json`, which `generatedcalls` makes.

`python -m generatedapp` sends them all. Each process appends the effects that it observes to the file
`$RUNS`, as JSON lines of [label, effect]. A label is a task's id without its padding: `7.0.1` is the second
part of the first part of example 7. `$VARIANT` may name one of `METHODS`, to replace it in every process.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from celery import Celery, Signature, Task, chain, chord, current_task, group, signals
from celery.exceptions import Ignore, Reject

Function = Callable[..., Any]
EXAMPLES = json.loads(Path("examples.json").read_text())
RUNS = os.open(os.environ["RUNS"], os.O_WRONLY | os.O_APPEND)
#: A task's id -> its call in an example.
CALLS: dict[str, dict[str, Any]] = {}

app = Celery("generatedapp", broker=os.environ["OWN_REDIS"], backend=os.environ["OWN_REDIS"])
app.conf.task_default_queue = "default"


def id_of(label: str) -> str:
    """Return an id as long as a UUID, as the kit's message templates require."""
    return label.ljust(36, "_")


def record(task_id: str | None, *words: Any) -> None:
    """Record an effect, unless Celery has chosen the task's id."""
    if task_id and task_id.endswith("_"):
        effect = " ".join(type(word).__name__ if isinstance(word, Exception) else str(word) for word in words)
        os.write(RUNS, json.dumps([task_id.rstrip("_"), effect]).encode() + b"\n")


# Functions


def act(*arguments: Any) -> Any:  # noqa: C901 - one case per action
    task: Any = current_task
    request = task.request
    label = request.id.rstrip("_")
    record(request.id, "function", arguments, request.retries, (request.headers or {}).get("tenant"))
    match CALLS[request.id].get("action"), request.retries:
        case "raise", _:
            raise ValueError(label)
        case "type_error", _:
            raise TypeError(label)
        case ("retry", 0) | ("retry_always", _):
            raise task.retry()
        case "retry_later", 0:
            raise task.retry(countdown=1, exc=KeyError(label))
        case "retry_wrongly", 0:
            raise task.retry(kwargs={"surplus": 1})
        case "ignore", _:
            record(request.id, "raises Ignore")
            raise Ignore
        case "reject", _:
            raise Reject(label, requeue=False)
        case "replace", _:
            return task.replace(echo.si("replacement"))
        case "send", _:
            echo.apply_async((label,), task_id=id_of(f"{label}.child"))
        case "unstorable", _:
            return object()
    return label


FUNCTIONS: dict[str, Function] = {
    "": lambda order: act(order),  # noqa: PLW0108 - the parameters matter
    "optional": lambda order, amount=0: act(order, amount),
    "open": lambda order, **more: act(order, more),
    "supplied": lambda order, *, account: act(order, account),
}


@app.task(name="echo", bind=True)  # type: ignore[untyped-decorator]
def echo(task: Any, value: Any) -> Any:
    record(task.request.id, "echo", value)
    return value


@app.task(name="errback.inline")  # type: ignore[untyped-decorator]
def inline_errback(_request: Any, error: Exception, _traceback: Any, *, own_id: str) -> None:
    record(own_id, "errback", error)


@app.task(name="errback.task")  # type: ignore[untyped-decorator]
def task_errback(_failed_id: str, *, own_id: str) -> None:
    record(own_id, "errback")


# Decorators and base classes


def decorate(function: Function, kind: str) -> Function:
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        request = current_task.request
        record(request.id, "decorator", kind)
        if kind == "claim":
            try:
                Path(f"claim-{request.id}-{request.retries}").touch(exist_ok=False)
            except FileExistsError:
                return "already claimed"
        if kind == "supply":
            kwargs["account"] = "of the decorator"
        with contextlib.suppress(*(TypeError, ValueError) if kind == "swallow" else ()):
            return function(*args, **kwargs)
        return "swallowed"

    return wrapper if kind == "opaque" else functools.wraps(function)(wrapper)


class Handlers(Task):
    """Records each call of a handler."""

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        record(task_id, "before_start", list(args), kwargs)

    def on_success(self, retval: Any, task_id: str, *_: Any, **__: Any) -> None:
        record(task_id, "on_success", type(retval).__name__)

    def on_retry(self, exc: Exception, task_id: str, *_: Any, **__: Any) -> None:
        record(task_id, "on_retry", exc)

    def on_failure(self, exc: Exception, task_id: str, *_: Any, **__: Any) -> None:
        record(task_id, "on_failure", exc)

    def after_return(self, status: str, retval: Any, task_id: str, *_: Any, **__: Any) -> None:
        record(task_id, "after_return", status)


class OwnCall(Task):
    """Removes a keyword argument in the worker."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        record(self.request.id, "__call__", kwargs.pop("surplus", None))
        return self.run(*args, **kwargs)


class Supplier(Task):
    """Adds a keyword argument in the sender."""

    def apply_async(self, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        record(options.get("task_id"), "Supplier.apply_async")
        return super().apply_async(args, {**(kwargs or {}), "account": "of the class"}, *more, **options)


BASES = {base.__name__: base for base in (Task, Handlers, OwnCall, Supplier)}
OPTIONS: dict[str, dict[str, Any]] = {
    "": {},
    "autoretry": {"autoretry_for": (TypeError, ValueError)},
    "untyped": {"typing": False},
    "unstored": {"ignore_result": True},
    "early_ack": {"acks_late": False},
}


@functools.cache
def define(function: str, decorators: str, base: str, option: str) -> str:
    """Register a task, and return its name."""
    name, body = f"task:{function}:{decorators}:{base}:{option}", FUNCTIONS[function]
    body.__name__ = "function"  # Celery compiles a function of this name
    for kind in filter(None, reversed(decorators.split("+"))):
        body = decorate(body, kind)
    app.task(name=name, base=BASES[base], max_retries=2, default_retry_delay=0, **OPTIONS[option])(body)
    return name


def register(node: dict[str, Any], label: str) -> None:
    """Register the tasks and calls of a canvas."""
    for index, part in enumerate(node.get("parts", ())):
        register(part, f"{label}.{index}")
    if "parts" not in node:
        decorators, base = node.get("decorator", ""), node.get("base", "Task")
        is_supplied = "supply" in decorators or base == "Supplier" or node.get("receiver") == "supply"
        function = "supplied" if is_supplied else node.get("function", "")
        # Celery's check in the sender cannot know what a receiver will supply.
        option = "untyped" if node.get("receiver") == "supply" else node.get("option", "")
        CALLS[id_of(label)] = node | {"task": define(function, decorators, base, option)}


# Signal receivers and replaced methods


def on_signal(signal: Any, sender: Any, **details: Any) -> None:
    request: Any = details.get("request") or getattr(sender, "request", None)
    task_id = details.get("task_id") or details.get("id") or request.id
    record(task_id, signal.name, *(details[name] for name in ("state", "exception") if name in details))
    if signal.name in {"task_postrun", "task_revoked", "task_unknown"}:
        record(id_of("progress"), "handled")
    if signal.name == "task_prerun" and sender.ignore_result and request.chord:
        record(task_id, "has ignore_result in a chord")
    match CALLS.get(task_id, {}).get("receiver"), signal.name:
        case "supply", "task_prerun":
            details["kwargs"]["account"] = "of the receiver"
        case "remove", "task_prerun":
            details["kwargs"].pop("surplus", None)
        case "raise", _:
            raise TypeError(task_id)


def on_publish(signal: Any, headers: dict[str, Any], **_: Any) -> None:
    record(headers["id"], signal.name)
    headers["tenant"] = headers["id"]


METHODS = {"Task.apply_async": Task, "Signature.apply_async": Signature, "Celery.send_task": Celery}


def instrument(how: str) -> contextlib.ExitStack:
    """Observe each call and give it a header, as monitoring libraries do, until the result is closed."""
    undo = contextlib.ExitStack()
    if how == "receivers":
        for signal in (signals.before_task_publish, signals.after_task_publish):
            signal.connect(on_publish)
            undo.callback(signal.disconnect, on_publish)
    elif owner := METHODS.get(how):
        name = how.partition(".")[2]
        original = getattr(owner, name)

        def replacement(self: Any, *args: Any, **options: Any) -> Any:
            task_id = self.id if owner is Signature else options.get("task_id")
            record(task_id, how)
            options["headers"] = {**(options.get("headers") or {}), "tenant": task_id}
            return original(self, *args, **options)

        setattr(owner, name, replacement)
        undo.callback(setattr, owner, name, original)
    return undo


@signals.worker_init.connect  # type: ignore[untyped-decorator]
def prefer_the_fast_path(**_: Any) -> None:
    """Make tasks count as short even on a busy machine."""
    if "clusterkit" in sys.modules:
        from clusterkit.runtime.worker.execute import batches  # noqa: PLC0415

        vars(batches).update(SPAN=1.0, FAST_PATH_INTERVAL=1.0)


# Calls

TIMINGS = {"": {}, "countdown": {"countdown": 1}, "expires": {"expires": 86_400}, "expired": {"expires": -60}}


def add_errback(signature: Any, kind: str | None, label: str) -> None:
    if kind:
        own_id = id_of(f"{label}.errback")
        signature.link_error(app.signature(f"errback.{kind}", kwargs={"own_id": own_id}, task_id=own_id))


def build_call(label: str, *, has_input: bool) -> Any:
    call = CALLS[id_of(label)]
    mistake = call.get("mistake", "")
    takes_result = has_input and call.get("takes_result") and not mistake
    signature = app.signature(
        "misspelt" if mistake == "misspelt" else call["task"],
        args=() if takes_result else {"missing": (), "extra": (label, 2)}.get(mistake, (label,)),
        kwargs={"surplus": 1} if mistake == "keyword" else {},
        immutable=not takes_result and mistake != "mutable",
        options={"task_id": id_of(label), **TIMINGS[call.get("timing", "")]},
    )
    if link := call.get("link"):
        signature.link(app.signature("echo" if link == "task" else link, task_id=id_of(f"{label}.link")))
    add_errback(signature, call.get("errback"), label)
    return signature


def build(node: dict[str, Any], label: str, *, has_input: bool = False) -> Any:
    """Return the signature of a canvas. ``has_input`` says whether an earlier step passes it a result."""
    if "parts" not in node:
        return build_call(label, has_input=has_input)
    kind, count = node["kind"], len(node["parts"])
    first_with_input = 0 if has_input else {"chain": 1, "chord": count - 1, "group": count}[kind]
    parts = [
        build(part, f"{label}.{index}", has_input=index >= first_with_input)
        for index, part in enumerate(node["parts"])
    ]
    if kind == "chord":
        if "." in label:
            record(id_of(label), "is a nested chord")
        return chord(parts[:-1], parts[-1])
    return chain(*parts) if kind == "chain" else group(parts)


@app.task(name="send")  # type: ignore[untyped-decorator]
def send(number: int) -> None:
    """Send an example, and record what its caller sees."""
    example, label = EXAMPLES[number], str(number)
    canvas = build(example["canvas"], label)
    add_errback(canvas, example.get("errback"), f"{label}.all")
    try:
        with instrument(example.get("sender", "")):
            if example.get("sender") == "by_name" and type(canvas) is Signature:
                result = app.send_task(canvas.task, canvas.args, canvas.kwargs, **canvas.options)
            else:
                result = canvas.apply_async()
        record(id_of(label), "caller", type(result).__name__)
    except Exception as error:  # noqa: BLE001 - compared
        record(id_of(label), "caller", error)


def set_up() -> None:
    instrument(os.environ["VARIANT"])
    for name in ("prerun", "postrun", "success", "retry", "failure", "revoked", "unknown", "internal_error"):
        getattr(signals, f"task_{name}").connect(on_signal)
    for number, example in enumerate(EXAMPLES):
        register(example["canvas"], str(number))


def main() -> None:
    if os.environ.get("CLUSTERKIT_CONFIG"):
        from clusterkit.runtime import configure  # noqa: PLC0415

        configure(app)
    for number, example in enumerate(EXAMPLES):
        (send.delay if example.get("sender") == "task" else send.run)(number)


set_up()
if __name__ == "__main__":
    main()
