"""An app with the tasks of the programs in `programs.json`, which `tests.support.stock.programs` writes.

`python -m generatedapp` sends them all. Each process appends the effects that it observes to the file
`$RUNS`, as JSON lines of [label, effect, run]. A label is a task's id without its padding: `7.0.1` is the
second part of the first part of program 7. The run is the task's count of retries, or null outside its run.

`$VARIANT` names one of `RECEIVERS`, or one of `METHODS`, which is then replaced in every process.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import datetime as dt
import functools
import json
import operator
import os
import re
import sys
import threading
import zlib
from collections.abc import Callable
from contextvars import ContextVar
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from celery import Celery, Signature, Task, chain, chord, current_task, group, signals
from celery.exceptions import Ignore, Reject

Function = Callable[..., Any]
PROGRAMS = json.loads(Path("programs.json").read_text())
RUNS = os.open(os.environ["RUNS"], os.O_WRONLY | os.O_APPEND)
#: A task's id -> its call in a program.
CALLS: dict[str, dict[str, Any]] = {}
#: The names in the source code of a value.
TYPES = vars(dt) | {"Decimal": Decimal, "UUID": UUID}
#: Those of a request's fields that neither the transport nor the order of the tasks decides.
FIELDS = "task kwargs retries group_index timelimit shadow stamps is_eager"

app = Celery("generatedapp", broker=os.environ["OWN_REDIS"], backend=os.environ["OWN_REDIS"])
app.conf.task_default_queue = "default"


def id_of(label: str) -> str:
    """Return an id as long as a UUID, as the kit's message templates require."""
    return label.ljust(36, "_")


def record(task_id: str | None, *words: Any) -> None:
    """Record an effect, unless Celery has chosen the task's id."""
    if task_id and task_id.endswith("_"):
        effect = " ".join(type(word).__name__ if isinstance(word, Exception) else str(word) for word in words)
        run = current_task.request.retries if current_task and current_task.request.id == task_id else None
        os.write(RUNS, json.dumps([task_id.rstrip("_"), effect, run]).encode() + b"\n")


def short(value: Any) -> str:
    """Return the text of ``value``, with a checksum in place of the end of a long one."""
    text = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UUID", ascii(value))
    return text if len(text) < 400 else f"{text[:400]}~{zlib.crc32(text.encode()):x}"


# Context

local, variable = threading.local(), ContextVar[Any]("owner", default=None)


def set_owner(task: Any, setter: str) -> None:
    """Restore the owner of the running ``task``, if that is the job of ``setter``."""
    if getattr(task, "context", "").endswith(setter):
        local.owner = owner = owner_in(task.request)
        variable.set(owner)


def owner_in(request: Any) -> Any:
    return (request.kwargs or {}).get("owner") or (request.headers or {}).get("owner")


def owner_for(task: Any) -> Any:
    if "request" in task.context and current_task and current_task.name != "send":
        return owner_in(current_task.request)
    return variable.get() if "variable" in task.context else getattr(local, "owner", variable.get())


def carrier(base: type, context: str) -> type:
    """Return a subclass whose calls carry an owner. ``context`` has how it travels, is kept, and is set."""

    def apply_async(self: Any, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        if "keyword" in context:
            kwargs = {"owner": owner_for(self), **(kwargs or {})}
        elif "signal" not in context:
            options["headers"] = {"owner": owner_for(self), **(options.get("headers") or {})}
        return base.apply_async(self, args, kwargs, *more, **options)

    def before_start(self: Any, *args: Any) -> None:
        set_owner(self, "before_start")
        base.before_start(self, *args)

    def __call__(self: Any, *args: Any, **kwargs: Any) -> Any:  # noqa: N807 - a method
        set_owner(self, "__call__")
        return (
            self.run(*args, **kwargs)
            if base.__call__ is Task.__call__
            else base.__call__(self, *args, **kwargs)
        )

    methods = {"apply_async": apply_async} if "keyword" in context or "signal" not in context else {}
    methods |= {method.__name__: method for method in (before_start, __call__) if method.__name__ in context}
    return type("Carrier", (base,), {"context": context, **methods})


def pass_owner_on(sender: str, headers: dict[str, Any], **_: Any) -> None:
    if re.fullmatch("header .* signal", getattr(task := app.tasks.get(sender), "context", "")):
        headers.setdefault("owner", owner_for(task))


def restore_owner(task: Any, **_: Any) -> None:
    set_owner(task, "signal")


# Functions

#: The id of the last member of a group or chord that has succeeded in this process.
finished: list[str] = []


def value_of(call: dict[str, Any], label: str) -> Any:
    return eval(call["value"], dict(TYPES)) if "value" in call else label  # noqa: S307 - the test's own


def observe(task: Any, call: dict[str, Any], arguments: Any) -> None:
    """Record what a task's function sees of its call."""
    request = task.request
    set_owner(task, "function")
    record(request.id, "function", short(arguments))
    headers = {name: value for name, value in (request.headers or {}).items() if name in {"tenant", "note"}}
    steps = [len(request.get(name) or ()) for name in ("chain", "callbacks")]
    present = [name for name in ("group", "chord", "eta", "expires") if request.get(name)]
    # A chord's last member is the parent of its body.
    relatives = [] if call.get("joins") else [request.parent_id, request.root_id]
    fields = [request.get(name) for name in FIELDS.split()]
    record(request.id, "request", *map(short, (*fields, headers, steps, present, relatives)))
    record(request.id, "errbacks", len(request.errbacks or ()))
    record(request.id, "ignore_result", request.ignore_result)
    record(request.id, "argsrepr", request.retries, short(request.argsrepr), short(request.kwargsrepr))
    if hasattr(task, "context"):
        record(request.id, "owner", owner_for(task))


def read(request: Any, call: dict[str, Any]) -> None:
    """Read or forget another task's result."""
    how = call.get("reads", "")
    if how == "earlier" or (how == "parent" and not request.retries):
        for task_id in call.get("after", ()):
            result = app.AsyncResult(task_id)
            record(
                request.id, "reads", how, task_id, result.state, result.successful() and short(result.result)
            )
    elif how.endswith("process") and finished:
        # Which task this is depends on the schedule. Its state does not.
        result = app.AsyncResult(finished.pop())
        if how == "forgets_process" and CALLS[result.id]["member_of"] == "group":  # a body may read it
            result.forget()
            record(result.id, "is forgotten")
        elif (state := result.state) != "SUCCESS":
            record(request.id, "finds the previous task of its process", state)


def act(*arguments: Any) -> Any:  # noqa: C901, PLR0912 - one case per action
    task: Any = current_task
    request = task.request
    label, call = request.id.rstrip("_"), CALLS[request.id]
    observe(task, call, arguments)
    read(request, call)
    match call.get("action"), request.retries:
        case "raise", _:
            raise ValueError(label, str(value_of(call, label))[:100])
        case "type_error", _:
            raise TypeError(label)
        case ("retry", 0) | ("retry_always", _):
            raise task.retry()
        case "retry_later", 0:
            raise task.retry(countdown=1, exc=KeyError(label))
        case "retry_wrongly", 0:
            raise task.retry(kwargs={"surplus": 1})
        case "ignore", _:
            raise Ignore
        case "reject", _:
            raise Reject(label, requeue=False)
        case "replace", _:
            return task.replace(echo_of(task).si("replacement"))
        case "send", _:
            echo_of(task).apply_async((label,), task_id=id_of(f"{label}.child"))
        case "progress", _:
            task.update_state(state="PROGRESS", meta={"done": 1})
            record(request.id, "reads itself", task.AsyncResult(request.id).state)
        case "mutate", _ if isinstance(arguments[0], list):
            arguments[0].append("changed")
        case "unstorable", _:
            return object()
    if "member_of" in call and "prefork" in sys.argv:  # greenlets do not wait for each other's results
        finished[:] = [request.id]
    return value_of(call, label)


FUNCTIONS: dict[str, Function] = {
    "": lambda order: act(order),  # noqa: PLW0108 - the parameters matter
    "optional": lambda order, amount=0: act(order, amount),
    "open": lambda order, **more: act(order, more),
    "supplied": lambda order, *, account, owner=None: act(order, account, owner),
    "owned": lambda order, owner=None: act(order, owner),
}


def echo(task: Any, value: Any, **_: Any) -> Any:
    set_owner(task, "function")
    record(task.request.id, "echo", short(value), hasattr(task, "context") and owner_for(task))
    return value


def echo_of(task: Any) -> Any:
    """Return the task `echo` that carries the same context as ``task``."""
    return app.tasks[f"echo:{getattr(task, 'context', '')}"]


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
        record(task_id, "before_start", short(list(args)), kwargs)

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
    "started": {"track_started": True},
}


@functools.cache
def define(function: str, decorators: str, base: str, option: str, context: str) -> str:
    """Register a task, and return its name."""
    name, body = f"task:{function}:{decorators}:{base}:{option}:{context}", FUNCTIONS[function]
    body.__name__ = "function"  # Celery compiles a function of this name
    for kind in filter(None, reversed(decorators.split("+"))):
        body = decorate(body, kind)
    options = {"max_retries": 2, "default_retry_delay": 0, **OPTIONS[option]}
    app.task(name=name, base=carrier(BASES[base], context) if context else BASES[base], **options)(body)
    return name


@functools.cache
def define_echo(context: str) -> None:
    app.task(name=f"echo:{context}", bind=True, base=carrier(Task, context) if context else Task)(echo)


def register(node: dict[str, Any], label: str, context: str, after: list[str], **facts: Any) -> list[str]:
    """Register the tasks and calls of a canvas that follows the tasks ``after``. Return its last tasks."""
    kind, parts, ends = node.get("kind"), node.get("parts", ()), list[str]()
    for index, part in enumerate(parts):
        if kind in {"chain", "|", "script"} or (kind == "chord" and index == len(parts) - 1):
            if index:
                is_join = kind == "chord" or "parts" in parts[index - 1]
                after, facts = ends, facts | {"joins": facts.get("joins") or is_join}
            ends = register(part, f"{label}.{index}", context, after, **facts)
        else:
            is_plain = "." not in label and not {"parts", "option", "action"} & part.keys()
            own = {"member_of": kind} if is_plain else {}
            ends += register(part, f"{label}.{index}", context, after, **facts, **own)
    if "parts" not in node:
        decorators, base = node.get("decorator", ""), node.get("base", "Task")
        is_supplied = "supply" in decorators or base == "Supplier" or node.get("receiver") == "supply"
        function = (
            "supplied" if is_supplied else "owned" if "keyword" in context else node.get("function", "")
        )
        # Celery's check in the sender cannot know what a receiver will supply.
        option = "untyped" if node.get("receiver") == "supply" else node.get("option", "")
        name = define(function, decorators, base, option, context)
        CALLS[id_of(label)] = node | facts | {"task": name, "after": after[-3:]}
        return [id_of(label)]
    return ends


# Signal receivers and replaced methods


def on_signal(signal: Any, sender: Any, **details: Any) -> None:
    request: Any = details.get("request") or getattr(sender, "request", None)
    task_id = details.get("task_id") or details.get("id") or request.id
    record(task_id, signal.name, *(details[name] for name in ("state", "exception") if name in details))
    match CALLS.get(task_id, {}).get("receiver"), signal.name:
        case "supply", "task_prerun":
            details["kwargs"]["account"] = "of the receiver"
        case "remove", "task_prerun":
            details["kwargs"].pop("surplus", None)
        case "raise", _:
            raise TypeError(task_id)


def hide_arguments(request: Any, **_: Any) -> None:
    """Change the main process's copy of the arguments, as an app may do for its logs."""
    if CALLS.get(request.id, {}).get("receiver") == "remove":
        request.args.clear()


def on_handled(signal: Any, sender: Any, **details: Any) -> None:
    """On stock Celery, record the end of each message, and the causes of the listed differences."""
    record(id_of("progress"), "handled")
    request: Any = details.get("request") or getattr(sender, "request", None)
    task_id = details.get("id") or request.id
    is_run = signal.name == "task_postrun"
    causes = {
        signal.name: not is_run,
        "ignore_result in a chord": is_run and sender.ignore_result and request.chord,
        "Ignore": details.get("state") == "IGNORED" and CALLS.get(task_id, {}).get("action") == "ignore",
        "EncodeError": type(details.get("retval")).__name__ == "EncodeError",
    }
    for cause in filter(causes.get, causes):
        record(task_id, "cause:", cause)


def on_publish(signal: Any, headers: dict[str, Any], **_: Any) -> None:
    record(headers["id"], signal.name)
    headers["tenant"] = headers["id"]


#: The signals with a receiver that records them. Those of `all` keep a node from most of its shortcuts.
RECEIVERS = {
    "none": "",
    "prerun": "prerun",
    "all": "prerun postrun success retry failure revoked unknown internal_error",
}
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
        from clusterkit.runtime.worker.execute import batch_job, batches  # noqa: PLC0415

        batches.FAST_PATH_INTERVAL = batch_job.SPAN


# Calls

TIMINGS = {"": {}, "countdown": {"countdown": 1}, "expires": {"expires": 86_400}, "expired": {"expires": -60}}
GIVEN: dict[str, dict[str, Any]] = {
    "priority": {"priority": 3},
    "shadow": {"shadow": "other näme"},
    "header": {"headers": {"note": ["é", 1, {"a": None}]}},
    "argsrepr": {"argsrepr": "(hidden,)"},
    "time_limit": {"time_limit": 900},
}


def add_errback(signature: Any, kind: str | None, label: str) -> None:
    if kind:
        own_id = id_of(f"{label}.errback")
        signature.link_error(app.signature(f"errback.{kind}", kwargs={"own_id": own_id}, task_id=own_id))


def build_call(label: str, *, has_input: bool) -> Any:
    call = CALLS[id_of(label)]
    mistake = call.get("mistake", "")
    takes_result = has_input and call.get("takes_result") and not mistake
    value = value_of(call, label)
    options = {"task_id": id_of(label), "queue": call.get("queue", "default")}
    signature = app.signature(
        "misspelt" if mistake == "misspelt" else call["task"],
        args=() if takes_result else {"missing": (), "extra": (value, 2)}.get(mistake, (value,)),
        kwargs={"surplus": 1} if mistake == "keyword" else {},
        immutable=not takes_result and mistake != "mutable",
        options=options
        | TIMINGS[call.get("timing", "")]
        | copy.deepcopy(GIVEN.get(call.get("given", ""), {})),
    )
    if call.get("given") == "stamp":
        signature.stamp(mark=label.partition(".")[0])
    if link := call.get("link"):
        name = echo_of(app.tasks[call["task"]]).name if link == "task" else link
        signature.link(app.signature(name, task_id=id_of(f"{label}.link")))
    add_errback(signature, call.get("errback"), label)
    if call.get("joins"):
        record(id_of(label), "cause: is in a body")
    return signature


def build(node: dict[str, Any], label: str, *, has_input: bool = False) -> Any:
    """Return the signature of a canvas. ``has_input`` says whether an earlier step passes it a result."""
    if "parts" not in node:
        return build_call(label, has_input=has_input)
    kind, count = node["kind"], len(node["parts"])
    first_with_input = 0 if has_input else {"chain": 1, "|": 1, "chord": count - 1}.get(kind, count)
    parts = [
        build(part, f"{label}.{index}", has_input=index >= first_with_input)
        for index, part in enumerate(node["parts"])
    ]
    if kind == "chord":
        if "." in label:
            record(id_of(label), "is a nested chord")
        return chord(parts[:-1], parts[-1])
    if kind == "|":
        return functools.reduce(operator.or_, parts)
    return {"chain": chain, "group": group, "script": list}[kind](parts)


@app.task(name="send")  # type: ignore[untyped-decorator]
def send(number: int) -> None:
    """Send a program's calls, and record what their caller sees."""
    program, label = PROGRAMS[number], str(number)
    built = build(program["canvas"], label)
    local.owner = f"owner {number}"
    variable.set(local.owner)
    for canvas in built if type(built) is list else [built]:
        add_errback(canvas, program.get("errback"), f"{label}.all")
        try:
            with instrument(program.get("sender", "")):
                if program.get("sender") == "by_name" and type(canvas) is Signature:
                    result = app.send_task(canvas.task, canvas.args, canvas.kwargs, **canvas.options)
                elif program.get("awaits") and "clusterkit" in sys.modules and "gevent" not in sys.argv:
                    from clusterkit.runtime import aio  # noqa: PLC0415

                    result = asyncio.run(aio.send(canvas))
                else:
                    result = canvas.apply_async()
            record(id_of(label), "caller", type(result).__name__)
        except Exception as error:  # noqa: BLE001 - compared
            record(id_of(label), "caller", error)


def set_up() -> None:
    variant = os.environ["VARIANT"]
    instrument(variant)
    for name in RECEIVERS.get(variant, RECEIVERS["all"]).split():
        getattr(signals, f"task_{name}").connect(on_signal)
    if variant == "all":
        signals.task_received.connect(hide_arguments)
    if variant != "none":
        signals.before_task_publish.connect(pass_owner_on)
        signals.task_prerun.connect(restore_owner)
    if "CLUSTERKIT_CONFIG" not in os.environ:
        for signal in (signals.task_postrun, signals.task_revoked, signals.task_unknown):
            signal.connect(on_handled)
    for number, program in enumerate(PROGRAMS):
        define_echo(context := program.get("context", ""))
        register(program["canvas"], str(number), context, [])


def main() -> None:
    if os.environ.get("CLUSTERKIT_CONFIG"):
        from clusterkit.runtime import configure  # noqa: PLC0415

        configure(app)
    for number, program in enumerate(PROGRAMS):
        (send.delay if program.get("sender") == "task" else send.run)(number)


set_up()
if __name__ == "__main__":
    main()
