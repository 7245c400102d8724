"""The Celery task through which `ClusterExecutor` calls a function of the deployed app on a worker.

Any producer could name any function in a message, so remote calls are opt-in. Workers call only the public
top-level functions of the modules listed in the app's `clusterkit_callables` setting. The exception
is a cluster whose inventory allows pickle, where any producer can run any code anyway.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib
import inspect
import json
import os
import signal
import sys
import time
import traceback
from concurrent.futures import BrokenExecutor, CancelledError
from typing import TYPE_CHECKING, Any, Final

import celery
from billiard.exceptions import SoftTimeLimitExceeded
from celery.exceptions import WorkerShutdown, WorkerTerminate
from celery.local import maybe_evaluate
from kombu.utils import json as kombu_json
from kombu.utils.functional import maybe_list

from clusterkit.runtime.contract import size_limits
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.headers import CALL_ENCODING, CALL_SCOPE
from clusterkit.runtime.core.builtin import attachments, call_values
from clusterkit.runtime.core.builtin.attachments import Encoded
from clusterkit.runtime.core.builtin.call_values import EXACT, PICKLED, PLAIN, Encoding
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.store.backend import BUILT_IN
from clusterkit.runtime.errors import BadInputError, NotCallableError, ResultTooLargeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from celery import Celery

CALL: Final = "clusterkit.call"
#: The setting that lists the modules whose public functions may be called.
SETTING: Final = "clusterkit_callables"
#: After this many deliveries the calls fail instead of running. They probably kill their process, although
#: drains and lost connections count too. The broker would dead-letter the message after 20.
MAX_DELIVERIES: Final = 10
#: Maximum bytes in a chunk of several calls. Larger messages are no faster.
CHUNK_SIZE: Final = 2**20
#: Maximum bytes in one call; 1 MiB is reserved for the rest of the message.
CALL_SIZE: Final = MAX_MESSAGE_SIZE - 2**20
#: Characters of a function's name that lists show.
_LONGEST_LABEL: Final = 200
_SENDABLE: Final = (
    "only ints, floats, strings, lists, tuples, dicts, dates, decimals, bytes or NumPy values: convert a set"
    " with list(), a path with str(), and a complex number with numpy.complex128(). Other types need pickle"
    " in the inventory's `serializers`"
)
_TOO_LARGE_ADVICE: Final = "save the data where the caller and the workers can read it, and {} its path"
#: Starts the envelope of a type that kombu's decoder may refuse.
_OWN_TYPE: Final = '"__type__": "clusterkit.'
#: The `SystemExit` code with which a pool process leaves a task on SIGTERM (billiard.common).
TERMINATED: Final = -(256 - signal.SIGTERM)
#: Prefix of the key that a worker sets to start a call, or a producer to cancel it. The first write wins.
#: With a `CALL_SCOPE` in place of the task id, the key cancels all messages of that scope.
CLAIM: Final = "celery-taskset-meta-claim-"
STARTED, CANCELLED = b"begun", b"cancelled"  # stored values, shared with other versions


def reference(function: Callable[..., Any] | str) -> str:
    """Return the name under which a worker imports `function`, as `package.module:name`.

    Raises:
        NotCallableError: `function` is a lambda, a nested function, a bound method, or defined in `__main__`,
            or is a string of another form.
    """
    if isinstance(function, str):
        package, _, attribute = function.partition(":")
        if not all(part.isidentifier() for part in (*package.split("."), *attribute.split("."))):
            raise NotCallableError(
                f"{function!r} is not a function's name, such as 'package.module:function'"
            )
        return function
    function = _plain(function)
    module, name = getattr(function, "__module__", None), getattr(function, "__qualname__", None)
    if not module or not name:
        raise NotCallableError(f"{function!r} has no importable name; pass a top-level function")
    if "<lambda>" in name or "<locals>" in name:
        raise NotCallableError(
            f"workers cannot import {name}: it is a lambda or a nested function",
            next_step="define it at the top level of a module of the deployed app",
        )
    if module == "__main__":
        raise NotCallableError(
            f"{name} is defined in the main script, and workers cannot import that script",
            next_step="move the function to a module of the deployed app, and import it from there",
        )
    if inspect.ismethod(function) and not isinstance(function.__self__, type):
        raise NotCallableError(f"{module}:{name} is the method of an object; pass a top-level function")
    return f"{module}:{name}"


def label(function: Any) -> str:
    """Return the name under which lists show any callable, as `package.module:name`."""
    function = _plain(function)
    named = function if hasattr(function, "__qualname__") else type(function)
    return f"{getattr(named, '__module__', None) or 'builtins'}:{named.__qualname__}"[:_LONGEST_LABEL]


def pickle_advice(app: Celery) -> str:
    """Return what the caller needs to send a function's code."""
    if call_values.allows_pickle(app):
        return "install cloudpickle, here and in the deployed app"
    return (
        "add pickle to the inventory's `serializers`, which lets every producer run any code on the workers"
    )


def source_digest(module: str) -> str:
    """Return a hash of the source of an imported module, or "" if it is not imported or has no source."""
    try:
        source = inspect.getsource(sys.modules[module])
    except (KeyError, OSError, TypeError):
        return ""
    return hashlib.sha256(source.encode(errors="replace")).hexdigest()[:16]


#: A worker's modules do not change.
_deployed_digest: Final = functools.lru_cache(maxsize=256)(source_digest)


def _plain(function: Any) -> Any:
    function = maybe_evaluate(function)
    return function.run if isinstance(function, celery.Task) else function


def allowed(app: Celery) -> tuple[str, ...]:
    """Return the modules whose functions may be called remotely. Their submodules are not included."""
    return tuple(maybe_list(app.conf.get(SETTING)) or ())


def knows(app: Celery) -> bool:
    """Return whether a producer can use `app` to check locally which functions workers agree to call.

    A producer's app may lack the workers' settings. It is assumed to have them if it sets
    `clusterkit_callables`, `include` or `imports`.
    """
    return app.conf.get(SETTING) is not None or bool(app.conf.include or app.conf.imports)


def check(app: Celery, function: str) -> None:
    """Check that `function` (`package.module:name`) may be called remotely, without importing it.

    Raises:
        NotCallableError: The module is not in `clusterkit_callables`, or the name is private or nested.
    """
    module, _, name = function.partition(":")
    # The advice is part of the message: a worker's error reaches the caller without its `next_step`.
    if name.startswith("_"):
        raise NotCallableError(
            f"workers do not call {function}: a name that starts with an underscore is private."
            " Rename the function, or call it through a public function"
        )
    if not name.isidentifier():
        raise NotCallableError(
            f"workers do not call {function}: only functions at the top level of a module can be called."
            " Move the function out of its enclosing class or function, and deploy the app"
        )
    if module not in allowed(app):
        may_pickle = call_values.allows_pickle(app)
        advice = "install cloudpickle, and pass the function itself" if may_pickle else pickle_advice(app)
        raise NotCallableError(
            f"workers do not call {function}: remote calls to its module are not allowed. If the module is"
            f" your own, add {module!r} to app.conf.{SETTING} and deploy the app. Every producer can then"
            " call all its public functions, so call a library from a function of your own."
            f" To send any function, {advice}"
        )


def resolve(app: Celery, function: str) -> Callable[..., Any]:
    """Import and return the function named `package.module:name`.

    Raises:
        NotCallableError: Remote calls of the function are not allowed, or the module only imports the name.
        ImportError: The module or the name does not exist in the deployed code.
    """
    check(app, function)
    module, _, name = function.partition(":")
    # Not getattr: that would run a module's __getattr__ with a name from the message.
    target = vars(importlib.import_module(module)).get(name)
    if target is None:
        raise ImportError(f"the deployed app has no function {function}; deploy a version that defines it")
    plain = _plain(target)
    if not callable(plain) or (getattr(plain, "__module__", None), getattr(plain, "__qualname__", None)) != (
        module,
        name,
    ):
        raise NotCallableError(
            f"workers do not call {function}: it is not a function, or is not defined in {module} itself."
            " Pass a function, named by the module that defines it and not by one that imports it"
        )
    return _without_policies(function, target)


def _without_policies(function: str, target: Any) -> Callable[..., Any]:
    call: Callable[..., Any] = maybe_evaluate(target)
    if isinstance(call, celery.Task) and (options := task_keys.enforced(call)):
        raise NotCallableError(
            f"workers do not call {function}: the executor would ignore the task's {', '.join(options)}."
            " Send one message for each call, with a group or submit_many"
        )
    return call


def register(app: Celery) -> None:
    """Register the task `clusterkit.call` with `app`."""
    attachments.register()

    @app.task(  # type: ignore[untyped-decorator]
        name=CALL, ignore_result=True, store_errors_even_if_ignored=True, **BUILT_IN
    )
    def call(  # noqa: PLR0913, PLR0917 - the message's arguments
        task: celery.Task,
        function: str,
        calls: str | list[Any],
        channel: str,
        stop: bool = False,  # noqa: FBT001, FBT002
        claim: bool = False,  # noqa: FBT001, FBT002
        flat: bool = False,  # noqa: FBT001, FBT002
        common: str = "",
        attached: bytes | str = b"",
    ) -> None:
        """Run a batch of calls to one function, and publish the return values and errors through Redis.

        Args:
            task: This Celery task.
            function: The function's name, as `package.module:name`.
            calls: A list, or its JSON, with one item per call: `[arg, ...]` or `{"a": args, "k": kwargs}`.
            channel: The Redis pub/sub channel on which the caller waits.
            stop: Skip the remaining calls after one fails.
            claim: Check first whether the caller has cancelled the batch, and if so run nothing.
            flat: Treat each item of `calls` as the call's only argument.
            common: `[args, kwargs]` as JSON, to add to every call. In a pickle, the function may follow.
            attached: The attachments of `common`, and then those of `calls`.
        """
        backend, request = task.backend, task.request
        deliveries, encoding = request.get("x-delivery-count") or 0, request.get(CALL_ENCODING)
        if not _may_start(backend, request, channel, claim=claim):
            # Report it anyway: the sender may have lost the store's reply to its cancellation.
            outcome = _without_run(CancelledError(f"{function} was cancelled before it started"))
            outcome["cancelled"] = True
        elif deliveries >= MAX_DELIVERIES:
            outcome = _without_run(
                BrokenExecutor(
                    f"{function}: its message was delivered {deliveries} times, and its worker process died,"
                    " was stopped or lost its connection each time"
                )
            )
        else:
            outcome = _run(
                app,
                function,
                calls,
                stop=stop,
                flat=flat,
                common=common,
                attached=attached,
                encoding=encoding,
            )
        outcome["by"] = f"{request.hostname}/{os.getpid()}"
        _publish(backend, request, _encoded(outcome), channel)


def _publish(backend: Any, request: Any, outcome: Encoded, channel: str) -> None:
    """Store and publish `outcome` as a result that any reader can decode, as a redelivery's worker must."""
    text, beside = outcome.text, {}
    if outcome.attached:
        # A new name for each run, or the caller could get one run's result with another's attachments.
        name, value = f"attachment-{celery.uuid()}", attachments.packed(text, outcome.attached)
        text, beside = json.dumps({"attachment": name, "bytes": len(value)}), {name: value}
    elif request.get(CALL_ENCODING) and _OWN_TYPE in text:
        text = json.dumps(text)
    backend.publish_result(request, text, channel, beside)


def _may_start(backend: Any, request: Any, channel: str, *, claim: bool) -> bool:
    """Tell the caller that the calls start, and return False if it has cancelled them."""
    if claim:
        return bool(backend.claim(f"{CLAIM}{request.id}", STARTED, request.id, channel))
    if not (scope := request.get(CALL_SCOPE)):
        return True

    def announce_and_read() -> Any:
        # Unlike a claim, this does not wait for the store's disk. The order matters: once the caller has set
        # the key, every chunk that did not see it has been announced.
        with backend.client.pipeline(transaction=False) as pipe:
            pipe.publish(channel, kombu_json.dumps({"status": "STARTED", "task_id": request.id}))
            pipe.get(f"{CLAIM}{scope}")
            return pipe.execute()[1]

    return bool(backend.ensure(announce_and_read, ()) != CANCELLED)


def _run(  # noqa: PLR0913
    app: Celery,
    function: str,
    calls: str | list[Any],
    *,
    stop: bool,
    flat: bool = False,
    common: str = "",
    attached: bytes | str = b"",
    encoding: object = None,
) -> dict[str, Any]:
    """Run the calls, and return their outcome. Its `values` are encoded."""
    try:
        codec = call_values.of_message(app, encoding)
        reader = attachments.Reader(attached)
        target = _target(app, function, call_values.parse(common, reader) if common else [[], {}], codec)
        # Decoded here, so that the worker's main process only has to read a string.
        items = codec.restore(call_values.parse(calls, reader) if isinstance(calls, str) else calls)
    except Exception as error:  # noqa: BLE001 - importing may raise anything
        if isinstance(error, ModuleNotFoundError):
            error.args = (f"{error} on the worker; add it to the deployed app or its dependencies",)
        return _without_run(error)
    started = time.perf_counter()
    values, errors = _call_all(_each_flat if flat else _each, target, items, stop=stop)
    encoded = _encoded_values(values, errors, codec)
    return {
        "values": encoded,
        "errors": {number: _description(error, codec) for number, error in errors.items()},
        # With the encoding, so that calls with large results get small chunks.
        "seconds": time.perf_counter() - started,
        "source": _deployed_digest(function.partition(":")[0]),
    }


def _target(app: Celery, function: str, common: list[Any], codec: Encoding) -> Callable[..., Any]:
    """Return the function to call, with the arguments that all calls have."""
    if codec is PICKLED:
        arguments, keywords, *sent = codec.restore(common)
        target = _without_policies(function, *sent) if sent else resolve(app, function)
    else:
        target = resolve(app, function)
        arguments, keywords = common
    return functools.partial(target, *arguments, **keywords) if arguments or keywords else target


def _call_all(
    each: Callable[..., None], target: Callable[..., Any], items: list[Any], *, stop: bool
) -> tuple[list[Any], dict[str, BaseException]]:
    values: list[Any] = []
    errors: dict[str, BaseException] = {}
    rest = iter(items)
    while len(values) < len(items):
        try:
            each(target, rest, values)
        except (SoftTimeLimitExceeded, WorkerShutdown, WorkerTerminate):
            raise
        except (Exception, SystemExit) as error:
            if isinstance(error, SystemExit) and error.code == TERMINATED:
                raise  # the worker lost its connection; the broker redelivers the message
            errors[str(len(values))] = error
            values.append(None)
            if stop:
                break
    return values, errors


# Plain loops: `map` and `extend` would treat a function's StopIteration as the end of the items.
def _each(target: Callable[..., Any], items: Iterator[Any], values: list[Any]) -> None:
    for arguments in items:
        if type(arguments) is dict:
            values.append(target(*arguments["a"], **arguments["k"]))
        else:
            values.append(target(*arguments))


def _each_flat(target: Callable[..., Any], items: Iterator[Any], values: list[Any]) -> None:
    for argument in items:
        values.append(target(argument))  # noqa: PERF401


def _without_run(error: Exception) -> dict[str, Any]:
    return {"values": Encoded("[]"), "errors": {}, "error": _description(error, PLAIN), "seconds": 0.0}


def _description(error: BaseException, codec: Encoding) -> dict[str, Any]:
    kind = type(error)
    try:
        # Parsed without decoding, because the outcome is encoded as a whole.
        arguments = json.loads((PLAIN if codec is PLAIN else EXACT).dumps(list(error.args)))
    except (TypeError, ValueError, RecursionError):
        arguments = [str(error)]
    text = "".join(traceback.format_exception(error)) if error.__traceback__ else ""
    description = {
        "exc_module": kind.__module__,
        "exc_type": kind.__qualname__,
        "exc_message": size_limits.short_arguments(arguments),
        "traceback": size_limits.shortened(text),
    }
    if codec is PICKLED:
        with contextlib.suppress(Exception):  # the other fields then describe it
            if len(pickled := codec.dumps([error])) <= CHUNK_SIZE:
                description["pickled"] = json.loads(pickled)
    return description


def _encoded(outcome: dict[str, Any]) -> Encoded:
    """Return `outcome` as JSON. Its `values` are encoded already."""
    others = kombu_json.dumps({name: value for name, value in outcome.items() if name != "values"})
    text, attached = outcome["values"]
    return Encoded(f'{others[:-1]}, "values": {text}}}', attached)


def _encoded_values(values: list[Any], errors: dict[str, BaseException], codec: Encoding) -> Encoded:
    """Return the return `values` as JSON. Add an error for each that is too large or not serializable."""
    with contextlib.suppress(Exception):  # a value's own code may raise anything
        if (encoded := codec.encode(values)).size <= MAX_MESSAGE_SIZE:
            return encoded
    lists = []
    for number, value in enumerate(values):
        try:
            encoded = codec.encode([value])
        except Exception as error:  # noqa: BLE001 - as above
            problem = f"the function returned a value that is not {codec.requirement}: {error}"
            advice = "" if codec is PICKLED else f". Return {_SENDABLE}"
            errors[str(number)], encoded = TypeError(problem + advice), codec.encode([None])
        if encoded.size > MAX_MESSAGE_SIZE:
            problem = f"the result has {encoded.size:,} bytes; the limit is {MAX_MESSAGE_SIZE:,}"
            errors[str(number)] = ResultTooLargeError(f"{problem}: {_TOO_LARGE_ADVICE.format('return')}")
            encoded = codec.encode([None])
        lists.append(encoded)
    return attachments.joined(lists)


def _refusal(codec: Encoding, error: Exception) -> BadInputError:
    advice = "" if codec is PICKLED else f"pass {_SENDABLE}"
    return BadInputError(f"the arguments are not {codec.requirement}: {error}", next_step=advice)


def to_json(items: list[Any], codec: Encoding = EXACT) -> Encoded:
    """Return `items` as a JSON list, or raise `BadInputError` if one is not serializable."""
    try:
        return codec.encode(items)
    except Exception as error:  # a value's own code may raise anything
        raise _refusal(codec, error) from error


def check_json(items: list[Any], codec: Encoding = EXACT) -> None:
    """Raise `BadInputError` if one of `items` is not serializable, or has an array that is too large."""
    try:
        largest = codec.check(items)
    except Exception as error:  # as above
        raise _refusal(codec, error) from error
    _check_length(largest)


def chunk_size(app: celery.Celery) -> int:
    """Return `CHUNK_SIZE`, or less if the broker needs it. Escaping in the message can double a chunk."""
    return min(CHUNK_SIZE, size_limits.largest(app) // 4)


def chunks(
    items: list[Any], size: int = CHUNK_SIZE, codec: Encoding = EXACT
) -> Iterator[tuple[Encoded, int]]:
    """Split `items` into chunks of `size` bytes. Yield each chunk's JSON and number of items.

    Raises:
        BadInputError: An item is not JSON-serializable, or is too large on its own.
    """
    encoded = to_json(items, codec)
    if encoded.size > size and len(items) > 1:
        count = max(len(items) * size // encoded.size, 1)
        for start in range(0, len(items), count):
            yield from chunks(items[start : start + count], size, codec)
    else:
        check_size(encoded)
        yield encoded, len(items)


def check_size(call: Encoded) -> None:
    """Raise `BadInputError` if the arguments of one `call` do not fit in a message."""
    # The message embeds the JSON as a string, which escapes these two characters.
    if 2 * call.size > CALL_SIZE:
        _check_length(call.size + call.text.count('"') + call.text.count("\\"))


def _check_length(size: int) -> None:
    if size > CALL_SIZE:
        raise BadInputError(
            f"the arguments of a call have {size / 2**20:.1f} MiB; the limit is {CALL_SIZE / 2**20:.0f} MiB",
            next_step=_TOO_LARGE_ADVICE.format("pass"),
        )
