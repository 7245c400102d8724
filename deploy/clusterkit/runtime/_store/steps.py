"""The rules by which a task's steps are resumed, repeated or refused (docs/decisions/0034).

When in doubt, a step is repeated or the task fails; no work is skipped. Nothing here needs a server.
"""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn, Self

from celery.exceptions import Ignore, MaxRetriesExceededError, Retry, TaskPredicate

#: Bytes of all steps before a new one. A message's headers must fit in 128 KiB.
_LARGEST_POSITION: Final = 16_384
#: The next step of most errors.
FROM_START: Final = "run `clusterkit failed retry --from-start`"


class Interrupted(BaseException):
    """Raised at a checkpoint to stop a task, which then resumes in another run. Do not catch it."""


class Handover(Ignore):
    """The outcome of a task that resumes in another run. Its arguments are the reason and its position."""

    resumes_later = True  # any other `Ignore` fails the task's chord or chain


class CheckpointError(Exception):
    """A task cannot store a checkpoint, or cannot resume from one. The task fails, and is kept."""


@dataclass
class Position:
    """How far one step has come. The fields are stored as a list, so add new ones at the end."""

    name: str
    #: The encoded cursor or, once the step has finished, its encoded result. Empty if there is none.
    value: str = ""
    done: int = 0
    total: int = 0
    finished: bool = False
    is_loop: bool = False
    #: Describes the items of `each`, to which the cursor refers, or the arguments of `once`.
    source: str = ""
    #: Whether the step ran after an earlier step had failed, which only 0.6.0 allowed.
    is_cleanup: bool = False

    def rewind(self) -> None:
        """Forget the step's progress."""
        self.value, self.done, self.finished, self.source = "", 0, False, ""


def _contains(failure: BaseException | None, error: BaseException) -> bool:
    members = failure.exceptions if isinstance(failure, BaseExceptionGroup) else ()  # from a TaskGroup
    return error is failure or any(_contains(member, error) for member in members)


class Run:
    """The steps of one run of a task. This class stores nothing."""

    def __init__(self) -> None:
        #: Ends the run, even if the task catches it.
        self.error: BaseException | None = None
        #: An error that the task's caller is handling, which does not concern the task.
        self.outer_error: BaseException | None = None
        self.steps: list[Position] = []
        #: Increases with every change in any run, so that it shows which of two positions is later.
        self.count = 0
        #: Whether an earlier run has reached a step, and whether this run may end before it.
        self.is_resumed = self.may_end_early = False
        #: The number of steps that this run has begun, and whether it is inside the last of them.
        self.reached, self.is_in_step = 0, False
        #: The error that the last step has raised.
        self._failure: BaseException | None = None
        self._began_during_error = False
        self._inherited = self.progress()

    def resume(self, position: dict[str, Any], *, rewind: bool = False) -> None:
        """Continue from the ``position`` of an earlier run. With ``rewind``, its loops run again."""
        self.steps = [Position(*row) for row in position.get("steps", ())]
        for step in self.steps:
            if rewind and step.is_loop:
                step.rewind()
            elif step.finished and "format" not in position:
                step.source = ""  # the code has changed since 0.6.0, so the items cannot be compared
            elif step.source and "format" not in position:
                step.value, step.done = "", 0  # 0.6.0 counted the items that were read, not those done
        self.count, self.is_resumed = position.get("count", 0), True
        self._inherited = self.progress()

    def progress(self) -> list[tuple[str, str, bool]]:
        """Return the name, cursor and completion of each step that has made progress."""
        return [(step.name, step.value, step.finished) for step in self.steps if step.value or step.finished]

    @property
    def has_moved(self) -> bool:
        """Whether a cursor differs from the start of this run, or a step has finished."""
        return self.progress() != self._inherited

    def dump(self, steps: list[Position] | None = None, **more: Any) -> str:
        """Return the task's position as JSON text."""
        rows = [list(vars(step).values()) for step in steps or self.steps]
        return json.dumps({"format": 2, "count": self.count, "steps": rows, **more})

    def __enter__(self) -> Self:
        """Enter a step, if one may begin now. Unlike `begin`, this must run in the task's own thread."""
        handling = None if sys.exception() is self.outer_error else sys.exception()
        if self.error:  # an interruption must not hide an error in the task's cleanup
            raise handling if isinstance(handling, Exception) else self.error
        if self.is_in_step:
            self.refuse("a step began before another step had finished. Run steps one after another")
        if self._failure is not None:
            if handling and (isinstance(handling, Retry) or not isinstance(handling, Exception)):
                raise handling  # the run is ending, and must not become a failure
            self.refuse(
                f"no step can follow a step that raised {type(self._failure).__name__}, because"
                " a later run would repeat only the failed step. Handle the error inside that step's function"
            )
        self.is_in_step, self._began_during_error = True, handling is not None
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self.is_in_step, self._failure = False, error

    def begin(self, step: Position) -> Position:
        """Return the stored position of the next ``step``. If it has not finished, this is a checkpoint."""
        name, number = step.name, self.reached
        if any(earlier.name == name for earlier in self.steps[:number]):
            self.refuse(f"two steps have the name {name!r}, or the step is inside a loop")
        if any(stored.is_cleanup for stored in self.steps):
            self.refuse(f"cannot resume: an earlier run went on after a failed step. To repeat, {FROM_START}")
        if number == len(self.steps):
            if len(self.dump()) + len(name) > _LARGEST_POSITION:
                self.refuse(f"the steps before {name!r} exceed {_LARGEST_POSITION:,} bytes; use fewer steps")
            self.steps.append(step)
        position = self.steps[number]
        if position.name != name:
            self.refuse(
                f"cannot resume: the task has the step {name!r} where an earlier run had the step"
                f" {position.name!r}. Steps must run one after another, in the same order. If a release has"
                f" renamed, moved or removed steps, restore them and retry the failed task, or {FROM_START}"
            )
        # A call that has not finished may run again with other arguments.
        is_open_loop = position.is_loop and not position.finished and (position.source or position.value)
        if (is_open_loop or (position.finished and position.source)) and position.source != step.source:
            self.refuse(
                f"cannot resume: the step {name!r} had {position.source or 'a cursor'}, but now has"
                f" {step.source or 'no items'}. A list, and the arguments of once(), must be the same in"
                " every run; otherwise pass a QuerySet or a function, or compute the arguments in the step."
                f" To start afresh, {FROM_START}"
            )
        self.reached += 1
        self.count += 1
        position.is_loop = step.is_loop
        if not position.finished:
            position.source, position.total = step.source, step.total or position.total
            (self.write if self._began_during_error else self.sync)()  # an interruption would hide the error
        return position

    def advance(self, position: Position, value: str, done: int) -> bool:
        """Move the cursor of a step to ``value``. Return whether the caller must call `sync`."""
        if self.error:
            raise self.error
        if position.finished:
            self.refuse(f"the step {position.name!r} saved a cursor after its function had returned")
        position.value, position.done = value, done
        self.count += 1
        return self.is_due()

    def after(self, error: BaseException | None) -> list[Position]:
        """Return the steps from which a retry starts, if the task fails with ``error`` or asks for a retry.

        An error outside any step, or during an interruption, may concern any earlier item, as when a buffer
        cannot be flushed. So the loops that this run has reached start again.
        """
        steps = [replace(step) for step in self.steps]
        if not isinstance(self.error, Exception):  # a refusal keeps the position for a corrected release
            is_doubtful = self.error or self._began_during_error
            is_inside = not is_doubtful and (self.is_in_step or self._is_from_step(error))
            for step in steps[: self.reached]:
                if step.is_loop and not (is_inside and (step.value or step.finished)):
                    step.rewind()
        return steps

    def _is_from_step(self, error: BaseException | None) -> bool:
        seen = set()
        while error is not None and id(error) not in seen:
            seen.add(id(error))
            if _contains(self._failure, error):
                return True
            if isinstance(error, BaseExceptionGroup):
                return all(map(self._is_from_step, error.exceptions))
            is_celerys = isinstance(error, TaskPredicate | MaxRetriesExceededError)
            error = error.__context__ if is_celerys else error.__cause__
            if is_celerys and not isinstance(error, Exception | None):  # the worker has stopped the task
                return True
        return False

    def sync(self) -> None:
        """Store the position, and raise `Interrupted` if the task must stop."""
        self.write()
        if reason := self.stop_reason():
            self.stop(Interrupted(reason))

    def stop(self, error: BaseException) -> NoReturn:
        """End the run with ``error``, even if the task catches it."""
        self.error = error
        raise error

    def refuse(self, problem: str) -> NoReturn:
        """End the run with `CheckpointError`."""
        self.stop(CheckpointError(f"{problem} (docs/howto/checkpoints.md)"))

    def is_due(self) -> bool:
        """Return whether it is time to write or to stop."""
        return bool(self.stop_reason())

    def stop_reason(self) -> str:
        """Return why the task must be interrupted, or ""."""
        return ""

    def write(self) -> None:
        """Store the position and the progress."""
