"""Decides whether a task can take a call, from the text of its parameters (`contract.parameters`)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

#: Stands for a keyword that neither version of a task names.
_OTHER: Final = "**"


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
