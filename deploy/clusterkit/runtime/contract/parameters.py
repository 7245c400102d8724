"""The parameters of a task as text, such as ``(to, body=...)``, and the calls that they take.

A manifest records this text, and a sender that has a task's code puts it into `HEADER`. Only the shape of a
call is described, not types or defaults. `producer export` copies this module and `workflow`.
"""

from __future__ import annotations

import functools
import inspect
import sys
from dataclasses import dataclass
from enum import Enum
from inspect import Parameter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from clusterkit.runtime.contract import workflow

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

#: Has a line such as ``mail.send(to, body=...)`` for each task of the message that the sender has.
HEADER: Final = "clusterkit-parameters"
#: Characters of `HEADER`, enough for several hundred task names. All headers must fit in a frame of 128 KiB.
_LONGEST_HEADER: Final = 32_768
#: The parameters of a task that hides its real ones.
_ANY: Final = "(*args, **kwargs)"
#: Stands for a keyword that neither version of a task names.
_OTHER: Final = "**"
#: The prefixes of the built-in tasks, and of the modules whose wrappers pass the arguments on unchanged.
_BUILT_IN: Final = ("celery.", "clusterkit.")
#: The methods of a task class that can change the arguments of a call.
_HOOKS: Final = ("__call__", "apply_async", "before_start")
_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class SafeWay(Enum):
    """How to make each kind of change in two releases. If several apply, the first is shown."""

    TASK = "first stop sending the task; remove it in a later release"
    KEEP = "keep the old parameter, and add any new one at the end, both with defaults; remove it later"
    ORDER = "keep the order and add parameters at the end; reorder after all callers use keywords"
    DEFAULT = "give the new parameter a default; require it in a later release"


class Problem(NamedTuple):
    """Why a task cannot take a call."""

    text: str
    way: SafeWay


@dataclass(frozen=True)
class Parameters:
    """The parameters of a task, as a caller sees them."""

    positional: tuple[str, ...]
    keywords: frozenset[str]
    required: tuple[str, ...]
    more_positional: bool
    more_keywords: bool

    @classmethod
    def parse(cls, text: str) -> Parameters:
        """Parse an entry of `Signatures.parameters`."""
        words = [word for word in text[1:-1].split(", ") if word]
        star = next((at for at, word in enumerate(words) if word.startswith("*")), len(words))
        slash = words.index("/") if "/" in words else 0

        def names(part: Iterable[str]) -> tuple[str, ...]:
            return tuple(word.partition("=")[0] for word in part if word[0] not in "*/")

        return cls(
            names(words[:star]),
            frozenset(names(words[slash:])),
            names(word for word in words if "=" not in word),
            any(word[0] == "*" and word[1:].isidentifier() for word in words),
            any(word.startswith("**") for word in words),
        )

    def problems(self, positional: int | None, keywords: Collection[str]) -> list[Problem]:
        """Return why Python cannot bind a call. Without the number of ``positional``, check only names."""
        problems = [
            Problem(f"has no {'**kwargs' if name == _OTHER else f'parameter {name}'}", SafeWay.KEEP)
            for name in keywords
            if name not in self.keywords and not self.more_keywords
        ]
        if positional is None:
            return problems
        if positional > len(self.positional) and not self.more_positional:
            problems.append(Problem(f"takes at most {len(self.positional)} positional", SafeWay.KEEP))
        filled, named = self.positional[:positional], self.keywords.intersection(keywords)
        problems += [
            Problem(f"gets two values for {name}", SafeWay.ORDER) for name in filled if name in named
        ]
        missing = [name for name in self.required if name not in filled and name not in named]
        return problems + [Problem(f"requires {name}", SafeWay.DEFAULT) for name in missing]

    def differences(
        self, new: Parameters, positional: int | None, keywords: Collection[str]
    ) -> list[Problem]:
        """Return how a call for these parameters would fail, or change its meaning, with the ``new`` ones."""
        shared = self.problems(positional, keywords)  # a decorator may supply or remove these arguments
        problems = [problem for problem in new.problems(positional, keywords) if problem not in shared]
        if new.more_keywords:
            absorbed = sorted(self.keywords.intersection(keywords) - new.keywords)
            problems += [Problem(f"passes {name} to **kwargs", SafeWay.KEEP) for name in absorbed]
        return [*problems, *self._shifted(new, positional or 0)]

    def _shifted(self, new: Parameters, positional: int) -> Iterator[Problem]:
        """Yield the ``positional`` arguments that ``new`` accepts, but passes to another parameter.

        A new name in the same position is only a rename, unless the other version has either name too.
        """
        for at in range(positional):
            was, now = (side.positional[at] if at < len(side.positional) else "*args" for side in (self, new))
            if was == now or (now == "*args" and not new.more_positional):
                continue
            is_absorbed = now == "*args" and self.more_positional
            has_moved = was in {"*args", *new.positional, *new.keywords}
            if is_absorbed or has_moved or now in {*self.positional, *self.keywords}:
                yield Problem(f"passes argument {at + 1} to {now} instead of {was}", SafeWay.ORDER)

    def examples(self, new: Parameters) -> Iterator[tuple[int, list[str]]]:
        """Yield valid calls such that ``new`` takes every valid call if it takes all of these.

        Each has some positional arguments, the remaining required ones by keyword, and at most one more.
        """
        most = max(len(self.positional), len(new.positional) + 1 if self.more_positional else 0)
        for count in range(most + 1):
            needed = [name for name in self.required if name not in self.positional[:count]]
            optional = sorted({*self.keywords, *new.keywords, _OTHER}.difference(needed))
            for keywords in (needed, *([*needed, name] for name in optional)):
                if not self.problems(count, keywords):
                    yield count, keywords


def of_message(
    tasks: Mapping[str, Any], name: str, body: Any, inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the parameters of the tasks that a message calls: those in ``tasks``, or else ``inherited``."""
    names = dict.fromkeys(step.name for step in workflow.steps(name, body))
    return {
        name: of_task(tasks[name])[0] if name in tasks else inherited[name]
        for name in names
        if (name in tasks or name in inherited) and not name.startswith(_BUILT_IN)
    }


def to_header(described: Mapping[str, str]) -> str:
    """Return `HEADER` for a dict of task name -> parameters. Later steps that do not fit are left out."""
    text = "".join(f"{name}{parameters}\n" for name, parameters in described.items())
    return text[:_LONGEST_HEADER].rpartition("\n")[0]


@functools.lru_cache(maxsize=256)
def from_header(text: str | None) -> Mapping[str, str]:
    """Reverse `to_header`. Accept any text."""
    lines = (line.rpartition("(") for line in (text or "").splitlines())
    return {name: f"({rest}" for name, _, rest in lines}


@functools.lru_cache(maxsize=4_096)
def of_task(task: Any) -> tuple[str, bool]:
    """Return the parameters of ``task``, and whether the app's own code can change a call on its way."""
    if hasattr(task, "flush_interval"):  # celery-batches passes a list of requests instead
        return _ANY, True
    try:
        # `__wrapped__` is the function as declared: a monitoring agent may replace `run`, in workers only.
        layers = [*_layers(task.__call__), *_layers(getattr(task, "__wrapped__", task.run))]
    except (TypeError, ValueError):  # compiled code may have no signature
        return _ANY, True
    hooks = [getattr(type(task), name) for name in _HOOKS]
    # The outermost function that names all its parameters, or else the innermost, describes the call.
    options: dict[str, Parameter] = {}
    while len(layers) > 1 and any(parameter.kind in _VARIADIC for parameter in layers[0][1]):
        wrapper, parameters = layers.pop(0)
        hooks.append(wrapper)
        options |= {parameter.name: parameter for parameter in parameters if parameter.default is ...}
    named = {parameter.name: parameter for parameter in layers[0][1]}
    for name, option in options.items():  # a wrapper's own keywords
        named.setdefault(name, option.replace(kind=Parameter.KEYWORD_ONLY))
    signature = inspect.Signature(sorted(named.values(), key=lambda parameter: parameter.kind))
    return str(signature).replace("=Ellipsis", "=..."), not all(map(_is_transparent, hooks))


def _layers(function: Any) -> Iterator[tuple[Any, list[Parameter]]]:
    """Yield ``function`` and each function that it wraps, with its unbound parameters."""
    bound = 0
    for _ in range(sys.getrecursionlimit()):
        if inspect.ismethod(function):
            function, bound = function.__func__, bound + 1
        declared = inspect.signature(function, follow_wrapped=False).parameters.values()
        parameters = [
            Parameter(given.name, given.kind, default=given.empty if given.default is given.empty else ...)
            for at, given in enumerate(declared)
            if at >= bound or given.kind not in _POSITIONAL
        ]
        yield function, parameters
        if not hasattr(function, "__wrapped__"):
            return
        function = function.__wrapped__
    raise ValueError("the function wraps itself")


def _is_transparent(function: Any) -> bool:
    # Not `__module__`, which `functools.wraps` copies.
    return bool(getattr(function, "__globals__", {}).get("__name__", "").startswith(_BUILT_IN))
