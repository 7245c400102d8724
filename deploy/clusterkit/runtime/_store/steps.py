"""The rules by which a task's steps are resumed, repeated or refused (docs/decisions/0034).

When in doubt, a step is repeated or the task fails; no work is skipped. Nothing here needs a server.
"""

from __future__ import annotations

import dis
import inspect
import json
import sys
import traceback
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NoReturn

from celery.exceptions import MaxRetriesExceededError, TaskPredicate

if TYPE_CHECKING:
    from types import CodeType, FrameType

#: Bytes of all steps before a new one. A message's headers must fit in 128 KiB.
_LARGEST_POSITION: Final = 16_384
#: The instructions with which `break` and `return` discard a loop's iterator. Neither can raise an error.
_DISCARDS: Final = frozenset({"POP_TOP", "POP_ITER"})
#: The next step of most errors.
FROM_START: Final = "run `clusterkit failed retry --from-start`"


class Interrupted(BaseException):
    """Raised at a checkpoint to stop a task, which then resumes in another run. Do not catch it."""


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
    #: Describes the items of `iterate`, to which the cursor refers.
    source: str = ""
    #: Whether the step ran in an `except` or `finally` block, because an earlier step had failed.
    is_cleanup: bool = False

    def rewind(self) -> None:
        """Forget the step's progress."""
        self.value, self.done, self.finished, self.source = "", 0, False, ""


class Scope:
    """One step in one run: whether the task is inside the step, or how the task has left it."""

    def __init__(self, position: Position, handling: BaseException | None) -> None:
        self.position = position
        #: The error that the task was handling when the step began.
        self.handling = handling
        self.is_active = not position.finished
        self.has_break = False
        self._error: BaseException | None = None
        self._left_at: tuple[CodeType, int] | None = None

    def fail(self, error: BaseException) -> None:
        """Record that the step's function, or the source of its items, has raised ``error``."""
        self.is_active, self._error = False, error

    def leave(self, frame: FrameType | None) -> None:
        """Record that the code in ``frame`` has discarded the loop's iterator.

        Python does not tell an iterator whether `break` or an error has ended its loop. The frame's current
        instruction does. If it is not recognized, the step stays open, so work is repeated at worst.
        """
        was_active, self.is_active = self.is_active, False
        while was_active and frame:
            code = frame.f_code
            if dis.opname[code.co_code[frame.f_lasti]] in _DISCARDS:
                self.has_break = True
                return
            if not code.co_flags & inspect.CO_GENERATOR:  # a generator, such as tqdm's, passes items on
                self._left_at = code, frame.f_lineno or 0
                return
            frame = frame.f_back

    def has_raised(self, error: BaseException) -> bool:
        """Return whether ``error`` comes from inside the step, and not from the code after it."""
        if self._left_at is None:
            return self.is_active or error is self._error
        code, last_line = self._left_at
        entries = traceback.walk_tb(error.__traceback__)
        return any(frame.f_code is code and (line or 0) <= last_line for frame, line in entries)


def is_passing_through(error: BaseException | None) -> bool:
    """Return whether ``error``, which is being handled, is in a `finally` or `with` block, not `except`."""
    if error is None or error.__traceback__ is None:
        return False
    frame = error.__traceback__.tb_frame
    code = list(dis.get_instructions(frame.f_code))
    current = next(one for one in reversed(code) if one.offset <= frame.f_lasti)
    # Python compiles a `finally` block twice: for an error, and for the normal end of the `try` block.
    copies = sum((one.opname, one.positions) == (current.opname, current.positions) for one in code)
    return copies > 1 or current.opname == "WITH_EXCEPT_START"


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
        #: Whether the task has asked for a retry while it cleaned up after an error.
        self.has_cleanup_failed = False
        self._scopes: list[Scope] = []
        self._inherited = self.progress()

    def resume(self, position: dict[str, Any], *, rewind: bool = False) -> None:
        """Continue from the ``position`` of an earlier run. With ``rewind``, its loops run again."""
        self.steps = [Position(*one) for one in position.get("steps", ())]
        for one in self.steps:
            if (rewind and one.is_loop) or one.value.startswith("a list of"):  # 0.5.0 verified only a sample
                one.rewind()
        self.count, self.is_resumed = position.get("count", 0), True
        self._inherited = self.progress()

    def progress(self) -> list[tuple[str, str, bool]]:
        """Return the name, cursor and completion of each step that has made progress."""
        return [(one.name, one.value, one.finished) for one in self.steps if one.value or one.finished]

    @property
    def has_moved(self) -> bool:
        """Whether a cursor differs from the start of this run, or a step has finished."""
        return self.progress() != self._inherited

    @property
    def is_in_step(self) -> bool:
        """Whether the task is inside a step."""
        return bool(self._scopes) and self._scopes[-1].is_active

    def dump(self, steps: list[Position] | None = None, **more: Any) -> str:
        """Return the task's position as JSON text."""
        rows = [list(vars(one).values()) for one in steps or self.steps]
        return json.dumps({"count": self.count, "steps": rows, **more})

    def prepare(self) -> BaseException | None:
        """Return the error that the task is handling, for `begin`. Call this in the task's own thread."""
        handling = None if sys.exception() is self.outer_error else sys.exception()
        if self.error:  # an interruption must not hide an error in the task's cleanup
            raise handling if isinstance(handling, Exception) else self.error
        return handling

    def begin(self, step: Position, handling: BaseException | None) -> Scope:
        """Enter the next ``step``, at its stored position. If it has not finished, this is a checkpoint."""
        name, number = step.name, len(self._scopes)
        if any(one.position.name == name for one in self._scopes):
            self.refuse(f"two steps have the name {name!r}, or the step is inside a loop")
        if self._scopes and self._scopes[-1].has_break:
            self._scopes[-1].position.finished = True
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
        if not position.finished and position.source not in {"", step.source}:
            self.refuse(
                f"cannot resume: the step {name!r} had {position.source}, but now has"
                f" {step.source or 'no items'}. A list must have the same items in the same order in every"
                f" run; otherwise pass a QuerySet, or a function and a cursor. To start afresh, {FROM_START}"
            )
        later = [one.is_cleanup for one in self.steps[number + 1 :]]
        if not (position.finished or step.is_loop) and later[:1] == [True] and not all(later):
            self.refuse(
                f"cannot resume: the step {name!r} failed in an earlier run, which went on with the step"
                f" {self.steps[number + 1].name!r}, so both might take effect. Handle the error inside the"
                f" step's function. To start afresh, {FROM_START}"
            )
        position.is_loop, position.is_cleanup = step.is_loop, bool(handling and self._is_from_step(handling))
        self._scopes.append(scope := Scope(position, handling))
        self.count += 1
        if not position.finished:
            position.source, position.total = step.source, step.total or position.total
            (self.write if handling else self.sync)()  # an interruption would replace that error
        return scope

    def advance(self, position: Position, value: str, done: int) -> bool:
        """Move the cursor of a step to ``value``. Return whether the caller must call `sync`."""
        if self.error:
            raise self.error
        if position is not (last := self._scopes[-1].position):
            self.refuse(f"the step {last.name!r} began before {position.name!r} had finished")
        following = len(self._scopes)
        while following < len(self.steps) and self.steps[following].is_cleanup and not position.is_cleanup:
            del self.steps[following]  # it did not cover the work that is done now
        position.value, position.done = value, done
        self.count += 1
        return self.is_due()

    def finish(self, scope: Scope, result: str, done: int) -> None:
        """Mark a step as finished; then call `write`. A task that is done is not interrupted any more."""
        self.advance(scope.position, result, done)
        scope.position.finished, scope.is_active = True, False

    def after(self, error: BaseException | None) -> list[Position]:
        """Return the steps from which a retry starts, if the task fails with ``error`` or asks for a retry.

        An error outside any step, or during an interruption, may concern any earlier item, as when a buffer
        cannot be flushed. So the loops that this run has reached start again.
        """
        steps = [replace(one) for one in self.steps]
        if not isinstance(self.error, Exception):  # a refusal keeps the position for a corrected release
            is_doubtful = self.error or self.has_cleanup_failed
            is_inside = not is_doubtful and (self.is_in_step or self._is_from_step(error))
            for one in steps[: len(self._scopes)]:
                if one.is_loop and not (is_inside and (one.value or one.finished)):
                    one.rewind()
        return steps

    def _is_from_step(self, error: BaseException | None, scopes: int | None = None) -> bool:
        seen = set()
        while error is not None and id(error) not in seen:
            seen.add(id(error))
            for number, scope in enumerate(self._scopes[:scopes]):
                if scope.has_raised(error):
                    return scope.handling is None or self._is_from_step(scope.handling, number)
            if isinstance(error, BaseExceptionGroup):
                return all(self._is_from_step(one, scopes) for one in error.exceptions)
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
