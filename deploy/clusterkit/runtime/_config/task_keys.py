"""The task options that group calls by a key, which is built from a call's arguments (docs/howto/keys.md)."""

from __future__ import annotations

import inspect
import re
from dataclasses import dataclass
from string import Formatter
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime._util.suggest import did_you_mean
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

#: Header: when a worker first saw the message, as a Unix time on the result store's clock.
SINCE: Final = "clusterkit-waiting-since"
OPTIONS: Final = ("concurrency_limit", "concurrency_key")


class TaskKeyError(ValueError):
    """A call's arguments do not fit the key of its task."""


@dataclass(frozen=True)
class Rules:
    """The validated `OPTIONS` of one task. A key is a template for `str.format`."""

    signature: inspect.Signature
    concurrency_limit: int | None
    concurrency_key: str | None

    def key(self, template: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return ``template`` filled with a call's arguments, including their defaults.

        Raises:
            TaskKeyError: the task does not take these arguments, or they lack a part of the key.
        """
        try:
            call = self.signature.bind(*args, **kwargs)
            call.apply_defaults()
            return template.format_map({**call.arguments, **call.kwargs})
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            problem = f"{type(error).__name__}: {error}"
            raise TaskKeyError(f"cannot build the key {template!r} from the arguments: {problem}") from None


def rules_of(tasks: Mapping[str, Any]) -> dict[str, Rules]:
    """Return the rules of each task that has one of the `OPTIONS`, by task name.

    Raises:
        BadInputError: an option is invalid. The error names every such task.
    """
    found = {
        name: Rules(inspect.signature(task.run), *(getattr(task, option, None) for option in OPTIONS))
        for name, task in sorted(tasks.items())
        if any(getattr(task, option, None) is not None for option in OPTIONS)
    }
    if problems := [f"{name}: {problem}" for name, rules in found.items() for problem in _problems(rules)]:
        raise BadInputError(
            "\n  ".join(["these tasks have invalid options:", *problems]),
            next_step="correct the options in the tasks' decorators; see docs/howto/keys.md",
        )
    return found


def _problems(rules: Rules) -> Iterable[str]:
    limit = rules.concurrency_limit
    if limit is None and rules.concurrency_key is not None:
        yield "concurrency_key needs concurrency_limit"
    if limit is not None and (type(limit) is not int or limit < 1):
        yield f"concurrency_limit must be a whole number of at least 1, not {limit!r}"
    yield from _template_problems("concurrency_key", rules.concurrency_key, rules.signature)


def _template_problems(option: str, template: Any, signature: inspect.Signature) -> Iterable[str]:
    if template is None:
        return
    if not isinstance(template, str):
        yield f'{option} must be a string such as "{{tenant_id}}", not {template!r}'
        return
    try:
        fields = [field for _, field, _, _ in Formatter().parse(template) if field is not None]
    except ValueError as error:
        yield f"{option} {template!r} is not a format string: {error}"
        return
    known = signature.parameters
    takes_any = any(one.kind is one.VAR_KEYWORD for one in known.values())
    for name in (re.split(r"[.\[]", field)[0] for field in fields):
        if not name.isidentifier():
            yield f"{option} {template!r} must name an argument in each pair of braces"
        elif name not in known and not takes_any:
            hint = did_you_mean(name, list(known), otherwise="Arguments") if known else "The task has none"
            yield f"{option} {template!r} names the unknown argument {name!r}. {hint}"
