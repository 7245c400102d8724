"""Validates the task options for concurrency limits, unique tasks, debouncing and shared rate limits.

These options apply to the calls that have the same key, a string that is built from a call's arguments
(docs/howto/tasks.md#limit-concurrency-rates-and-duplicates). On a task, each option's name starts with
`PREFIX`: Celery stores options as class attributes, which cannot be told apart from the app's own attributes
in any other way.
"""

from __future__ import annotations

import contextlib
import difflib
import hashlib
import inspect
import math
import pickle
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from string import Formatter
from typing import Any, Final
from uuid import UUID

from celery.utils.time import rate
from kombu.utils import json

from clusterkit.runtime.contract import parameters
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.suggest import did_you_mean

#: Request field that the worker sets: the name and token of a unique run's lease, or the shared result.
UNIQUE: Final = "clusterkit-unique"
PREFIX: Final = "clusterkit_"
OPTIONS: Final = (
    *("concurrency_limit", "concurrency_key", "unique_key", "debounce", "debounce_max_wait"),
    *("rate_limit_per_cluster", "rate_limit_key"),
)
#: With the options for async tasks and for stalled queues.
ALL_OPTIONS: Final = (*OPTIONS, "run_returns", "stalled_after")
#: Celery's tasks that call another task as a plain function, for ``map``, ``starmap`` and ``chunks``.
MAPS: Final = frozenset({"celery.map", "celery.starmap"})
#: The default `debounce_max_wait`, as a multiple of `debounce`.
_MAX_WAIT_FACTOR: Final = 10
#: The largest `debounce` and `debounce_max_wait` in seconds: 30 days.
_LONGEST: Final = 30 * 86_400
#: A placeholder without its format: an argument's name, then any attributes and items.
_FIELD: Final = re.compile(r"(\w+)((?:\.\w+|\[[^\]]+\])*)")
_BY_NAME: Final = (inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.VAR_KEYWORD)
#: One value of each type with data attributes that kombu's JSON decoder returns.
_JSON_VALUES: Final = (0, 0.0, datetime.min, Decimal(), UUID(int=0))  # noqa: DTZ901


class TaskKeyError(ValueError):
    """A task's key template cannot be filled in from a call's arguments."""


@dataclass(frozen=True)
class Rules:
    """One task's `OPTIONS`.

    The keys are `str.format` templates, filled in from each call's arguments.
    """

    signature: inspect.Signature
    is_wrapped: bool
    """Whether a decorator or a base class can change the arguments before they reach ``signature``."""
    concurrency_limit: int | None
    concurrency_key: str | None
    unique_key: str | None
    debounce: float | None
    debounce_max_wait: float | None
    rate_limit_per_cluster: bool | None
    rate_limit_key: str | None

    @property
    def quota(self) -> str:
        """The text before the first placeholder of `rate_limit_key`. If any, tasks share their rate limit."""
        return self.rate_limit_key.partition("{")[0] if isinstance(self.rate_limit_key, str) else ""

    @property
    def is_unique(self) -> bool:
        """Whether duplicate calls share one run."""
        return self.unique_key is not None or self.debounce is not None

    @property
    def waits(self) -> tuple[float, float]:
        """The task options `debounce` and `debounce_max_wait`, as a pair of durations in seconds.

        `debounce` defaults to 0, and `debounce_max_wait` to 10 times `debounce`.
        """
        debounce = self.debounce or 0
        return debounce, self.debounce_max_wait or _MAX_WAIT_FACTOR * debounce

    def key(self, template: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return ``template`` filled with a call's arguments, including their defaults.

        Raises:
            TaskKeyError: the task does not take these arguments, it is unknown which parameters get them, or
                ``template`` names a missing value.
        """
        return "".join(self._filled(template, args, kwargs))

    def identity(self, args: Sequence[Any], kwargs: Mapping[str, Any], context: Mapping[str, Any]) -> str:
        """Return a text that is equal for the calls of a unique task that may share a run.

        ``context`` comes from `call_identity.of_message`. Raises the same error as `key`.
        """
        # The parts stay apart, or "{a}{b}" would be equal for (1, 23) and (12, 3).
        parts = self._filled(self.unique_key, args, kwargs)
        # Optional parameters hide whether a wrapper adds or removes an argument, so any may be the key's.
        is_ambiguous = self._may_be_shifted(self.unique_key, kwargs) and not all(
            map(_is_required, self._positional)
        )
        return serialized([parts, args if is_ambiguous else [], context, self._of_wrapper(kwargs)])

    def _filled(self, template: str | None, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
        """Return the parts of the filled ``template``. If that is None, serialize all arguments."""
        if template is not None and "{" not in template:
            return [template]
        taken = self._of_wrapper(kwargs)
        passed = {name: value for name, value in kwargs.items() if name not in taken}
        try:
            call = self.signature.bind_partial(*args, **passed)  # a decorator may supply the others
            call.apply_defaults()
            if template is None:
                return [serialized(call.arguments)]
            missing = [each.name for each in self._positional if each.name not in call.arguments]
            if not (args and missing and self._may_be_shifted(template, kwargs)):
                return list(_KeyFormatter().parts(template, {**taken, **call.arguments, **call.kwargs}))
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            problem = f"{type(error).__name__}: {error}"
            advice = "Check that the call and the key's placeholders match the task's parameters"
        else:
            problem = (
                f"it has no value for {missing[0]!r}, so it is unknown which parameters get its positional"
                " arguments"
            )
            advice = "Pass the key's arguments as keywords"
        raise TaskKeyError(
            f"cannot fill in the task's key {template!r} from the arguments of this call: {problem}. {advice}"
        )

    def _of_wrapper(self, kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the keywords that only a wrapper can take, such as a tenant for a base class."""
        parameters = self.signature.parameters
        if not self.is_wrapped or any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            return {}
        return {name: value for name, value in kwargs.items() if name not in parameters}

    @property
    def _positional(self) -> list[inspect.Parameter]:
        return [each for each in self.signature.parameters.values() if each.kind not in _BY_NAME]

    def _may_be_shifted(self, template: str | None, kwargs: Mapping[str, Any]) -> bool:
        """Return whether the key needs an argument that a wrapper may pass on in another position."""
        if not self.is_wrapped or template is None:
            return self.is_wrapped
        names = {re.split(r"[.\[]", field)[0] for field, _ in _fields(template)}
        return any(each.name in names and each.name not in kwargs for each in self._positional)


def _is_required(parameter: inspect.Parameter) -> bool:
    return parameter.default is parameter.empty and parameter.kind is not parameter.VAR_POSITIONAL


def digest(key: str) -> str:
    """Return the hash under which the result store knows ``key``, which may contain secret arguments."""
    return hashlib.sha256(key.encode(errors="backslashreplace")).hexdigest()[:32]


class _KeyFormatter(Formatter):
    """Formats like `str.format`, except for values whose text can differ although they are equal."""

    def parts(self, template: str, arguments: Mapping[str, Any]) -> Iterable[str]:
        for text, field, format_spec, conversion in self.parse(template):
            yield text
            if field is not None:
                value = self.convert_field(self.get_field(field, (), arguments)[0], conversion)
                yield format(value, self.vformat(format_spec or "", (), arguments))

    def get_field(self, field_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Any, str]:
        value, argument = super().get_field(field_name, args, kwargs)
        kind: Any = type(value)
        shows_address = kind.__repr__ is object.__repr__ and kind.__str__ is object.__str__
        is_collection = isinstance(value, dict | list | tuple | set | frozenset)
        return serialized(value) if shows_address or is_collection else value, argument


def serialized(value: Any) -> str:
    """Return a text that is equal for equal values. `repr` can also be equal for different ones."""
    value = _ordered(value)
    try:
        return str(json.dumps(value))
    except (TypeError, ValueError):  # the message was not JSON
        return pickle.dumps(value).hex()


def _ordered(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _ordered(value[key]) for key in sorted(value, key=repr)}
    if isinstance(value, set | frozenset):
        return sorted(map(_ordered, value), key=serialized)
    return [*map(_ordered, value)] if isinstance(value, list | tuple) else value


def rules_of(tasks: Mapping[str, Any]) -> dict[str, Rules]:
    """Return task name -> `Rules` for the ``tasks`` that have any of the `OPTIONS`.

    Raises:
        BadInputError: an option is invalid or misspelled. The error names every such task.
    """
    by_task = {
        name: Rules(
            parameters.signature_of(task.run),
            _is_wrapped(task),
            *(_option(task, option) for option in OPTIONS),
        )
        for name, task in sorted(tasks.items())
        if any(_option(task, option) is not None for option in OPTIONS)
    }
    _refuse(
        f'{name}: rate_limit must be a rate such as "10/s", "10/m" or "10/h", not {task.rate_limit!r}'
        for name, task in sorted(tasks.items())
        if not _is_rate(getattr(task, "rate_limit", None))
    )
    problems = [f"{name}: {problem}" for name, task in sorted(tasks.items()) for problem in _misspelled(task)]
    problems += [
        f"{name}: {problem}" for name, rules in by_task.items() for problem in _problems(tasks[name], rules)
    ]
    first_with_quota: dict[str, str] = {}
    for name, rules in by_task.items():
        first = first_with_quota.setdefault(rules.quota, name)
        if rules.quota and not math.isclose(rate(tasks[name].rate_limit), rate(tasks[first].rate_limit)):
            problems.append(
                f"{name}: shares the quota {rules.quota!r} with {first}, whose rate_limit differs"
            )
    _refuse(problems)
    return by_task


def _is_wrapped(task: Any) -> bool:
    return parameters.of_task(task)[1] or hasattr(getattr(task, "__wrapped__", None), "__wrapped__")


def _refuse(problems: Iterable[str]) -> None:
    if lines := list(problems):
        raise BadInputError(
            "\n  ".join(["these tasks have invalid options:", *lines]),
            next_step="correct the options in the tasks' decorators; see docs/howto/tasks.md",
        )


def _is_rate(value: Any) -> bool:
    try:
        rate(value)
    except (KeyError, ValueError):
        return False
    return True


def is_unique(task: Any) -> bool:
    """Return whether ``task`` deduplicates calls with `unique_key` or `debounce`."""
    return any(_option(task, option) is not None for option in ("unique_key", "debounce"))


def enforced(task: Any) -> list[str]:
    """Return the options of ``task`` that a worker enforces only for a call with its own message."""
    return [PREFIX + option for option in OPTIONS if _option(task, option) not in (None, False)]


def check_map(tasks: Mapping[str, Any], kwargs: Mapping[str, Any]) -> None:
    """Raise `BadInputError` if a call of one of the `MAPS` with ``kwargs`` would bypass a task's options."""
    signature = kwargs.get("task")
    name = signature.get("task") if isinstance(signature, dict) else None
    if isinstance(name, str) and (options := enforced(tasks.get(name))):
        # The advice is part of the message: a worker's error reaches the caller without its `next_step`.
        raise BadInputError(
            f"cannot run {name} through chunks, map or starmap, which would ignore its {', '.join(options)}."
            " Send one message for each call, with a group or submit_many"
        )


def checking_maps(task: Any, body: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``body``, the function of ``task``, with `check_map` if ``task`` is one of the `MAPS`."""

    def call(*args: Any, **kwargs: Any) -> Any:
        check_map(task.app.tasks, kwargs)
        return body(*args, **kwargs)

    return call if task.name in MAPS else body


def unprefixed(task: Any) -> list[str]:
    """Return the attributes of ``task`` that have no effect, but may be meant as `OPTIONS`."""
    return [
        option
        for option in OPTIONS
        if isinstance(inspect.getattr_static(task, option, None), str | int | float)
        and not hasattr(task, PREFIX + option)
    ]


def _option(task: Any, option: str) -> Any:
    return getattr(task, PREFIX + option, None)


def _misspelled(task: Any) -> Iterable[str]:
    # The worker sets flags with the prefix, so only a similar name, a string or a number counts.
    for name in (name.removeprefix(PREFIX) for name in dir(task) if name.startswith(PREFIX)):
        value = _option(task, name)
        if name == "stalled_after" and not (value is None or (type(value) in {int, float} and value > 0)):
            yield f"{PREFIX}{name} must be seconds above 0, not {value!r}"
        if name in ALL_OPTIONS:
            continue
        if near := difflib.get_close_matches(name, OPTIONS, n=1):
            yield f"the option {PREFIX}{name} is unknown. Did you mean '{PREFIX}{near[0]}'?"
        elif type(value) in {str, int, float}:
            known = ", ".join(PREFIX + option for option in OPTIONS)
            yield f"the option {PREFIX}{name} is unknown. Options: {known}"


def _problems(task: Any, rules: Rules) -> Iterable[str]:
    limit = rules.concurrency_limit
    if limit is None and rules.concurrency_key is not None:
        yield f"{PREFIX}concurrency_key needs {PREFIX}concurrency_limit"
    if limit is not None and (type(limit) is not int or limit < 1):
        yield f"{PREFIX}concurrency_limit must be a whole number of at least 1, not {limit!r}"
    if not isinstance(rules.rate_limit_per_cluster, bool | None):
        yield f"{PREFIX}rate_limit_per_cluster must be True or False, not {rules.rate_limit_per_cluster!r}"
    if rules.rate_limit_key is not None and not rate(task.rate_limit):
        yield f"{PREFIX}rate_limit_key needs rate_limit"
    if rules.rate_limit_key is not None and rules.rate_limit_per_cluster is False:
        yield f"{PREFIX}rate_limit_key always applies to all workers; remove {PREFIX}rate_limit_per_cluster"
    for option in ("concurrency_key", "unique_key", "rate_limit_key"):
        yield from _template_problems(PREFIX + option, getattr(rules, option), task)
    yield from _debounce_problems(rules.debounce, rules.debounce_max_wait)


def _debounce_problems(debounce: Any, max_wait: Any) -> Iterable[str]:
    for option, value in (("debounce", debounce), ("debounce_max_wait", max_wait)):
        if value is not None and not (type(value) in {int, float} and 0 < value <= _LONGEST):
            yield f"{PREFIX}{option} must be seconds above 0 and up to {_LONGEST:,}, not {value!r}"
            return
    if max_wait is not None and debounce is None:
        yield f"{PREFIX}debounce_max_wait needs {PREFIX}debounce"
    elif max_wait is not None and max_wait < debounce:
        yield f"{PREFIX}debounce_max_wait ({max_wait}) must not be less than {PREFIX}debounce ({debounce})"


def _fields(template: str) -> Iterable[tuple[str, str]]:
    """Yield each field of ``template``, nested or not, with its format. Raise ``ValueError`` if invalid."""
    for _, field, format_spec, conversion in Formatter().parse(template):
        if field is not None:
            Formatter().convert_field("", conversion)
            yield field, format_spec or ""
            yield from _fields(format_spec or "")


def _template_problems(option: str, template: Any, task: Any) -> Iterable[str]:
    if template is None:
        return
    if not isinstance(template, str):
        yield f'{option} must be a string such as "{{tenant_id}}", not {template!r}'
        return
    try:
        fields = list(_fields(template))
    except ValueError as error:
        yield f"{option} {template!r} is not a format string: {error}"
        return
    known = parameters.signature_of(task.run).parameters
    if not fields and any(re.split(r"[.\[]", part)[0].strip() in known for part in template.split(",")):
        yield f"{option} {template!r} gives all calls the same key; put each argument's name in braces"
    is_json = {task.serializer, *task.app.conf.accept_content} <= {"json", "application/json"}
    for field, format_spec in fields:
        if not _is_format(format_spec):
            yield f"{option} {template!r} has the invalid format {format_spec!r} after a colon"
        for problem in _field_problems(field, known, is_json=is_json):
            yield f"{option} {template!r} {problem}"


def _is_format(format_spec: str) -> bool:
    for value in ("", 0, 0.0):
        with contextlib.suppress(ValueError):
            format(value, format_spec)
            return True
    return "%" in format_spec or "{" in format_spec  # a date's, or not known yet


def _field_problems(field: str, known: Mapping[str, inspect.Parameter], *, is_json: bool) -> Iterable[str]:
    match = _FIELD.fullmatch(field)
    if not (match and match[1].isidentifier()):
        yield "must name an argument in each pair of braces, as in {order} or {order[id]}"
        return
    name, path = match.groups()
    kinds = {name: key.kind for name, key in known.items()}
    if name not in known and inspect.Parameter.VAR_KEYWORD not in kinds.values():
        hint = did_you_mean(name, list(known), otherwise="Arguments") if known else "The task has none"
        yield f"names the unknown argument {name!r}. {hint}"
    wrong_kind = (
        inspect.Parameter.VAR_KEYWORD if re.match(r"\[\d+\]", path) else inspect.Parameter.VAR_POSITIONAL
    )
    if path and kinds.get(name) is wrong_kind:
        yield "can never be filled in: *args has only numbered items, and **kwargs only named ones"
    for attribute in re.findall(r"\.(\w+)", re.sub(r"\[[^\]]+\]", "", path)) if is_json else ():
        if all(callable(getattr(value, attribute, callable)) for value in _JSON_VALUES):
            yield f"cannot be filled in: JSON arguments have no attribute {attribute!r}; write [{attribute}]"
