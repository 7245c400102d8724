"""Records the parameters of an app's tasks, and finds the changes that can break a waiting call.

Only the shape of a call is compared, not types or defaults. The CLI imports this, so do not import Celery.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime import __version__
from clusterkit.runtime.contract import calls
from clusterkit.runtime.contract.calls import Call
from clusterkit.runtime.contract.parameters import of_task
from clusterkit.runtime.core.config.call_binding import Parameters, Problem, SafeWay
from clusterkit.runtime.release.checks.review import required_tasks

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from celery import Celery

    from clusterkit.runtime.contract.manifest import Signatures

GUIDE: Final = "docs/howto/release.md#change-tasks-between-releases"


@dataclass(frozen=True)
class Change:
    """A change to ``task``. ``old`` and ``new`` are its parameters, or "" for a task that was removed."""

    task: str
    old: str = ""
    new: str = ""

    def _problems(self, positional: int | None, keywords: Collection[str]) -> list[Problem]:
        old, new = Parameters.parse(self.old), Parameters.parse(self.new)
        # A call that already fails on the old release is not broken by the new one.
        if old.problems(positional, keywords):
            return []
        return old.differences(new, positional, keywords)

    def breaks(self, call: Call) -> bool:
        """Return whether the old version of the task can run ``call`` correctly, and the new one cannot."""
        return call.task == self.task and bool(not self.new or self._problems(call.positional, call.keywords))

    def problems(self) -> list[Problem]:
        """Return every way in which the change can break a call."""
        if not self.new:
            return [Problem("the task is missing", SafeWay.TASK)]
        examples = Parameters.parse(self.old).examples(Parameters.parse(self.new))
        return list(dict.fromkeys(problem for call in examples for problem in self._problems(*call)))

    def lines(self, *, advice: bool = True) -> list[str]:
        """Describe the change, and with ``advice`` the safe way to make it."""
        problems = self.problems()
        reasons = ", ".join(problem.text for problem in problems)
        what = f"{self.task}{self.old} becomes {self.new}" if self.new else self.task
        ways = [way for way in SafeWay if advice and any(problem.way is way for problem in problems)]
        return [f"{what}: {reasons}", *(f"  safe way: {way.value}" for way in ways[:1])]


def changes(
    old_tasks: Iterable[str], old: Signatures | None, new_tasks: Collection[str], new: Signatures | None
) -> list[Change]:
    """Return the changes that can break a call. Without both `Signatures`, compare only the task names."""
    before, after = (signature["parameters"] if signature else {} for signature in (old, new))
    found = []
    for name in required_tasks(old_tasks):
        if name not in new_tasks:
            found.append(Change(name))
        elif name in before and name in after and before[name] != after[name]:
            found.append(Change(name, before[name], after[name]))
    return [change for change in found if change.problems()]


def newly_named(old: Signatures | None, new: Signatures | None) -> Iterator[str]:
    """Yield a warning for each task with a new parameter that its ``old`` version passes to ``**kwargs``."""
    for task in sorted(old["parameters"].keys() & new["parameters"].keys()) if old and new else ():
        before, after = (Parameters.parse(side["parameters"][task]) for side in (old, new) if side)
        if before.more_keywords and (names := sorted(after.keywords - before.keywords)):
            yield (
                f"{task} moves {', '.join(names)} out of **kwargs. An old node defers such a call only if the"
                " sender has the task's code: do not pass it by task name until all nodes are updated"
            )


def scheduled(recorded: Signatures | None) -> dict[str, Call]:
    """Return the call of each schedule entry, by the entry's name."""
    return {name: Call(*call) for name, call in recorded["schedule"].items()} if recorded else {}


def of_schedule(recorded: Signatures | None) -> tuple[list[str], list[str]]:
    """Describe the schedule entries whose task cannot take their arguments: for certain, and probably."""
    certain: list[str] = []
    probable: list[str] = []
    for name, call in scheduled(recorded).items():
        if recorded and (text := recorded["parameters"].get(call.task)):
            problems = Parameters.parse(text).problems(call.positional, call.keywords)
            reasons = ", ".join(problem.text for problem in problems)
            line = f"schedule entry {name!r}: {call.task}{text} {reasons}"
            (probable if call.task in recorded["wrapped"] else certain).extend([line] if problems else [])
    return certain, probable


def of(app: Celery, names: Iterable[str], entries: Mapping[str, Mapping[str, Any]]) -> Signatures:
    """Return the parameters of the tasks ``names``, and the calls of the schedule's ``entries``."""
    described = {name: of_task(app.tasks[name]) for name in required_tasks(names)}
    return {
        "runtime": __version__,
        "parameters": {name: text for name, (text, _) in described.items()},
        "wrapped": [name for name, (_, is_wrapped) in described.items() if is_wrapped],
        "schedule": {
            name: calls.own(entry["task"], entry.get("args"), entry.get("kwargs"))
            for name, entry in entries.items()
            if isinstance(entry.get("task"), str)
        },
    }
