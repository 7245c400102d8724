"""The Celery task through which `ClusterExecutor` calls a function of the deployed app on a worker.

Any producer could name any function in a message, so remote calls are opt-in. Workers call only the public
top-level functions of the modules listed in the app's `clusterkit_callables` setting. The exception
is a cluster whose inventory allows pickle, where any producer can run any code anyway.

The calls of a message have no mutable object in common: each gets its own decoded arguments and function, and
its result or exception is encoded before the next call starts. Only immutable values are exempt.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import hashlib
import importlib
import inspect
import json
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import BrokenExecutor, CancelledError
from typing import Any, Final

import celery
from billiard.exceptions import SoftTimeLimitExceeded
from celery import Celery
from celery.exceptions import WorkerShutdown, WorkerTerminate
from celery.local import maybe_evaluate
from kombu.utils import json as kombu_json
from kombu.utils.functional import maybe_list

from clusterkit.runtime.compute import attachments, call_values, large_values, raised
from clusterkit.runtime.compute.attachments import Encoded
from clusterkit.runtime.compute.call_values import (
    EXACT,
    PICKLED,
    PLAIN,
    SCALARS,
    WITHOUT_REFERENCES,
    Encoding,
    Whole,
)
from clusterkit.runtime.contract import size_limits
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.headers import CALL_ENCODING, CALL_FOLDER, CALL_SCOPE
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.store.backend import BUILT_IN
from clusterkit.runtime.errors import BadInputError, NotCallableError, ResultTooLargeError

CALL: Final = "clusterkit.call"
#: The setting that lists the modules whose public functions may be called.
SETTING: Final = "clusterkit_callables"
#: After this many deliveries the calls fail instead of running. They probably kill their process, although
#: drains and lost connections count too. The broker would dead-letter the message after 20.
MAX_DELIVERIES: Final = 10
#: Maximum bytes in a chunk of several calls. Larger messages are no faster.
CHUNK_SIZE: Final = 2**20
#: Characters of a function's name that lists show.
_LONGEST_LABEL: Final = 200
_SENDABLE: Final = (
    "only JSON's types, tuples, bytes, dates, times, decimals, UUIDs, paths, NumPy values or data frames:"
    " convert a set with list(), and a complex number with numpy.complex128(). Other types need pickle in the"
    " inventory's `serializers`"
)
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
    is_task, function = _plain(function) is not function, _plain(function)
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
    named = getattr(sys.modules.get(module), name, function)
    if not is_task and function is not named and function is not _plain(named):
        raise NotCallableError(
            f"workers would call another function, because {module}:{name} is not the one that was passed",
            next_step="if it is a wrapper, apply its decorator where the function is defined",
        )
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
        shared: list[str] | None = None,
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
            shared: The names of the large arguments that the host should keep for other calls. It is passed,
                as a keyword, only if the previous release's workers must defer the message.
        """
        backend, request = task.backend, task.request
        deliveries, encoding = request.get("x-delivery-count") or 0, request.get(CALL_ENCODING)
        folder = request.get(CALL_FOLDER) if large_values.owner(request.get(CALL_FOLDER)) else ""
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
            stored = large_values.Values(backend, folder, shared or ()).open if folder else None
            outcome = run(
                app,
                function,
                calls,
                stop=stop,
                flat=flat,
                common=common,
                reader=attachments.Reader(attached, stored),
                encoding=encoding,
                references=bool(folder),
            )
        by = {"by": f"{request.hostname}/{os.getpid()}"}
        try:
            _publish(backend, request, as_json(outcome | by), channel, folder)
        except ResultTooLargeError as error:
            _publish(backend, request, as_json(_without_run(error) | by), channel, folder)


def _publish(backend: Any, request: Any, outcome: Encoded, channel: str, folder: str = "") -> None:
    """Store and publish `outcome` as a result that any reader can decode, as a redelivery's worker must."""
    text, beside = outcome.text, {}
    # A new name for each run, or the caller could get one run's result with another's attachments.
    if folder and outcome.size >= attachments.LARGE:
        value = attachments.packed(outcome)
        text = json.dumps({"stored": large_values.store_result(backend, folder, value), "bytes": len(value)})
    elif outcome.attached:
        name, value = f"attachment-{celery.uuid()}", attachments.packed(outcome)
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


def run(  # noqa: PLR0913
    app: Celery,
    function: str,
    calls: str | list[Any],
    *,
    stop: bool,
    flat: bool = False,
    common: str = "",
    reader: attachments.Reader | None = None,
    encoding: object = None,
    references: bool = False,
) -> dict[str, Any]:
    """Run the calls, and return their outcome. Its `values` are encoded.

    ``references`` says whether the sender can decode all that this version writes.
    """
    reader = reader or attachments.Reader()
    try:
        codec = call_values.of_message(app, encoding)
        target = _Target(app, function, codec, common or "[[], {}]", reader)
        # Decoded here, so that the worker's main process only has to read a string.
        items = codec.restore_apart(call_values.parse(calls, reader) if isinstance(calls, str) else calls)
    except SoftTimeLimitExceeded:
        raise
    except Exception as error:  # noqa: BLE001 - importing may raise anything
        if isinstance(error, ModuleNotFoundError):
            error.args = (f"{error} on the worker; add it to the deployed app or its dependencies",)
        return _without_run(error) | {"missing": isinstance(error, large_values.MissingValueError)}
    if codec is EXACT and not references:
        codec = WITHOUT_REFERENCES
    started = time.perf_counter()
    values: list[Any] = []
    recorder = raised.Recorder(codec, values.__len__)
    with recorder.recording() if references else contextlib.nullcontext():
        errors = _call_all(target, items, values, codec, flat=flat, stop=stop)
    return {
        "values": _encoded_values(values, errors, codec, math.inf if references else MAX_MESSAGE_SIZE),
        "errors": errors,
        "warnings": recorder.warnings,
        # With the copies and the encoding, so that calls with large values get small chunks.
        "seconds": time.perf_counter() - started,
        "source": _deployed_digest(function.partition(":")[0]),
    }


class _Target:
    """The function of a message, with the arguments that all its calls have.

    ``common`` is their JSON, and ``reader`` is at its attachments.
    """

    def __init__(
        self, app: Celery, function: str, codec: Encoding, common: str, reader: attachments.Reader
    ) -> None:
        self._function, self._codec, self._common, self._reader = function, codec, common, copy.copy(reader)
        decoded = self._decoded(reader)
        self._named = None if codec is PICKLED and decoded[2:] else resolve(app, function)
        self._unused: Callable[..., Any] | None = self.bound(decoded)
        #: The callable for all calls, if nothing in it is mutable.
        self.shared = self._unused if call_values.is_immutable(_members(decoded)) else None

    def fresh(self) -> Callable[..., Any]:
        """Return a callable whose objects no call has had."""
        unused, self._unused = self._unused, None
        return self.bound(self._decoded(copy.copy(self._reader))) if unused is None else unused

    def bound(self, common: list[Any]) -> Callable[..., Any]:
        """Return the function with the decoded arguments in ``common``."""
        arguments, keywords, *sent = common
        target = _without_policies(self._function, *sent) if self._named is None else self._named
        return functools.partial(target, *arguments, **keywords) if arguments or keywords else target

    def _decoded(self, reader: attachments.Reader) -> list[Any]:
        return self._codec.restore(call_values.parse(self._common, reader))


def _members(common: list[Any]) -> tuple[Any, ...]:
    arguments, keywords, *sent = common
    return (*arguments, *keywords.values(), *sent)


def _call_all(  # noqa: PLR0913
    target: _Target, items: Iterable[Any], values: list[Any], codec: Encoding, *, flat: bool, stop: bool
) -> dict[str, Any]:
    """Append each call's value, a scalar or `Encoded`, to ``values``. Return the errors by index."""
    errors: dict[str, Any] = {}
    shared = target.shared
    for item in items:
        try:
            if type(item) is Whole:
                function, arguments = target.bound(item.common), item.call
            else:
                function, arguments = target.fresh() if shared is None else shared, item
            if flat:
                value = function(arguments)
            elif type(arguments) is dict:
                value = function(*arguments["a"], **arguments["k"])
            else:
                value = function(*arguments)
            values.append(value if type(value) in SCALARS else _encoded_value(value, codec))
        except (SoftTimeLimitExceeded, WorkerShutdown, WorkerTerminate):
            raise
        except (Exception, SystemExit, KeyboardInterrupt, BaseExceptionGroup) as error:
            if isinstance(error, SystemExit) and error.code == TERMINATED:
                raise  # the worker lost its connection; the broker redelivers the message
            errors[str(len(values))] = raised.description(error, codec)
            values.append(None)
            if stop:
                break
    return errors


def _without_run(error: Exception) -> dict[str, Any]:
    return {"values": Encoded("[]"), "errors": {}, "error": raised.description(error, PLAIN), "seconds": 0.0}


def as_json(outcome: dict[str, Any]) -> Encoded:
    """Return `outcome` as JSON. Its `values` are encoded already."""
    others = kombu_json.dumps({name: value for name, value in outcome.items() if name != "values"})
    text, attached, _ = outcome["values"]
    return Encoded(f'{others[:-1]}, "values": {text}}}', attached)


def _encoded_value(value: Any, codec: Encoding) -> Encoded:
    """Return a call's return ``value`` as a JSON list of one, or raise the call's error."""
    try:
        return codec.encode([value])
    except SoftTimeLimitExceeded:
        raise
    except Exception as error:  # noqa: BLE001 - a value's own code may raise anything
        advice = "" if codec is PICKLED else f". Return {_SENDABLE}"
        raise TypeError(
            f"the function returned a value that is not {codec.requirement}: {error}{advice}"
        ) from None


def _encoded_values(values: list[Any], errors: dict[str, Any], codec: Encoding, largest: float) -> Encoded:
    """Return the `values` of `_call_all` as one JSON list. Add an error for each that cannot be sent."""
    with contextlib.suppress(ValueError):  # an int has too many digits, or a text has surrogates
        if Encoded not in map(type, values) and (encoded := codec.encode(values)).size <= largest:
            return encoded
    lists = []
    for number, value in enumerate(values):
        try:
            lists.append(_at_most(largest, value if type(value) is Encoded else _encoded_value(value, codec)))
        except (TypeError, ResultTooLargeError) as error:
            errors[str(number)] = raised.description(error, codec)
            lists.append(codec.encode([None]))
    return attachments.joined(lists)


def _at_most(largest: float, value: Encoded) -> Encoded:
    if value.size > largest:
        raise ResultTooLargeError(
            f"the result has {value.size:,} bytes; the limit is {largest:,}: update the caller's library"
        )
    return value


def _refusal(codec: Encoding, error: Exception) -> BadInputError:
    advice = "" if codec is PICKLED else f"pass {_SENDABLE}"
    return BadInputError(f"the arguments are not {codec.requirement}: {error}", next_step=advice)


def to_json(items: list[Any], codec: Encoding = EXACT, *, together: bool = False) -> Encoded:
    """Return `items` as a JSON list, or raise `BadInputError` if one is not serializable."""
    try:
        return codec.encode(items, together=together, stores=True)
    except Exception as error:  # a value's own code may raise anything
        raise _refusal(codec, error) from error


def beside(common: list[Any], items: Iterable[Any], codec: Encoding, *, flat: bool = False) -> Iterator[Any]:
    """Return the calls `items` as they are sent beside `common`: as a `Whole`, if they have an object of it.

    The iterator raises `BadInputError` if an item is not serializable.
    """
    members = _members(common)
    if call_values.is_immutable(members):
        return iter(items)
    common_parts = functools.cache(lambda: codec.mutable_parts(members))

    def as_sent(item: Any) -> Any:
        try:
            if call_values.is_immutable(item if flat or type(item) is dict else tuple(item)):
                return item
            return (
                item if common_parts().keys().isdisjoint(codec.mutable_parts(item)) else Whole(common, item)
            )
        except Exception as error:  # as above
            raise _refusal(codec, error) from error

    return map(as_sent, items)


def check_json(items: list[Any], codec: Encoding = EXACT) -> int:
    """Return the bytes of the largest array in `items`. Raise `BadInputError` if one is not serializable."""
    try:
        return codec.check(items)
    except Exception as error:  # as above
        raise _refusal(codec, error) from error


def chunk_size(app: celery.Celery) -> int:
    """Return `CHUNK_SIZE`, or less if the broker needs it. Escaping in the message can double a chunk."""
    return min(CHUNK_SIZE, size_limits.largest(app) // 4)


def chunks(
    items: list[Any], size: int = CHUNK_SIZE, codec: Encoding = EXACT
) -> Iterator[tuple[Encoded, int]]:
    """Split `items` into chunks of `size` bytes. Yield each chunk's JSON and number of items.

    Raises:
        BadInputError: An item is not JSON-serializable.
    """
    encoded = to_json(items, codec)
    if encoded.size > size and len(items) > 1:
        count = max(len(items) * size // encoded.size, 1)
        for start in range(0, len(items), count):
            yield from chunks(items[start : start + count], size, codec)
    else:
        yield encoded, len(items)
