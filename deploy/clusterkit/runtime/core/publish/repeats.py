"""Builds the message of a repeated `aio.send` from a template, as `frames.Maker` does for bulk submissions.

An endpoint sends the same task with the same options again and again. Celery builds the first two messages,
and the second becomes the template if `frames.Conditions` allow that. They are checked for each copy.
"""

from __future__ import annotations

import copy
import marshal
from dataclasses import replace
from typing import Any, Final

import amqp
from celery import Celery, Signature
from celery.local import Proxy

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.amqp.publishing import Pool
from clusterkit.runtime.core.publish import frames
from clusterkit.runtime.core.publish.sharing import Publish

#: The kinds of calls that a process remembers. Options that always differ would otherwise fill its memory.
_REMEMBERED: Final = 256
#: With these options, a call's arguments or its id are not those that `Repeat` would use.
_OWN: Final = frozenset({"args", "kwargs", "task_id"})


class Repeat:
    """The calls of ``task`` with equal ``options`` in one thread."""

    def __init__(self, app: Celery, task: Any, options: dict[str, Any]) -> None:
        self._app, self._task, self._options = app, task, options
        self._conditions: frames.Conditions | None = None
        self._template: tuple[frames.Template, Publish, bool] | None = None
        self._may_copy = True

    def copy(self, signature: Signature) -> tuple[Publish, Any] | None:
        """Return the message and the result object of a call, or None if Celery has to build them.

        Raises:
            TypeError: the arguments do not match the task's signature.
        """
        if self._template and self._template[0].conditions.hold():
            template, first, is_ignored = self._template
            args, kwargs = signature.args, signature.kwargs
            if check := internals.argument_check(self._task):
                check(*args, **kwargs)
            message = template.message(0, internals.new_task_id(), args, kwargs)
            result = (self._app if isinstance(self._task, str) else self._task).AsyncResult(message.id)
            result.ignored = is_ignored
            return first.with_message(message), result
        self._template = self._conditions = None
        if self._may_copy:
            conditions = frames.Conditions(self._app, self._task, self._options)
            self._may_copy = conditions.allow_template()
            self._conditions = conditions if self._may_copy else None
        return None

    def learn(self, publish: Publish, result: Any) -> None:
        """Take the message that Celery has just built, after `copy` has returned None, as the template."""
        first = publish.captured
        self._may_copy = self._may_copy and not first.depends_on_clock
        if self._may_copy and self._conditions:
            # The caller may change the objects in its options later.
            properties, embed = copy.deepcopy((first.content.properties, first.args_body[2]))
            first = replace(first, content=amqp.Message(**properties), args_body=((), {}, embed))
            template = frames.Template(self._app, first, self._options, self._conditions)
            self._template = (
                template,
                publish.with_message(replace(publish.message, body=b""), first),
                result.ignored,
            )


def of(app: Celery, pool: Pool, task: Any, signature: Signature, options: dict[str, Any]) -> Repeat | None:
    """Return the `Repeat` of a call, or None if it is the first of its kind, or unfit for a template."""
    if (
        isinstance(task, Proxy)
        or type(signature.args) is not tuple
        or type(signature.kwargs) is not dict
        or not _OWN.isdisjoint([*signature.options, *options])
        or app.current_task is not None  # its request decides several headers
    ):
        return None
    try:
        encoded = marshal.dumps((signature.options, options, signature.immutable), 2)
    except ValueError:
        return None
    key = (app.thread_oid, task, encoded)
    if key not in pool.repeats:
        if len(pool.repeats) >= _REMEMBERED:
            pool.repeats.clear()
        pool.repeats[key] = None
        return None
    if (repeat := pool.repeats.get(key)) is None:
        own, given, _ = marshal.loads(encoded)  # noqa: S302 - a private copy
        given = {name: value for name, value in given.items() if value is not None}
        repeat = pool.repeats[key] = Repeat(app, task, own | given)
    return repeat
