"""Corrects nested workflows for which Celery 5.7 gives a wrong result, before it assigns their ids.

A group can pass the list of its results on only as the header of a chord. Celery converts a group that is a
step of a chain, but overlooks one that ends a chord's body. Each member of that group then continues the
chain by itself. ``chain(group, group, group)`` is such a case, because its first two steps become a chord.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from celery import Task, canvas
from celery.canvas import _chain, chord, group, maybe_signature

_prepare_steps: Final = _chain.prepare_steps
_freeze_unroll: Final = group._freeze_unroll
_run_chord: Final = chord.run
_clear_chord_option: Final[Any] = getattr(canvas, "_clear_chord_option", None)  # new in Celery 5.7
_replace: Final = Task.replace


def patch_nesting() -> None:
    """Make nested chains, groups and chords run each task once, with the results of its previous step."""
    _chain.prepare_steps = _prepare_joined
    group._freeze_unroll = _freeze_in_order
    group._unroll_tasks = _clone_members
    chord.run = _run_for_outer_chord
    Task.replace = _replace_with_one_result
    if _clear_chord_option:
        canvas._clear_chord_option = _clear_in_any_header


def _prepare_joined(self: _chain, args: Any, kwargs: Any, tasks: Any, *more: Any, **options: Any) -> Any:
    """Prepare the steps of a chain, after moving each step into a preceding chord that ends in a group."""
    steps = [*_steps(tasks, self._app)]
    if any(isinstance(step, chord) and _ends_in_group(step) for step in steps[:-1]):
        tasks = steps[:1]
        for step in steps[1:]:
            if isinstance(tasks[-1], chord) and _ends_in_group(tasks[-1]):
                tasks[-1] = _followed_by(tasks[-1], step)
            else:
                tasks.append(step)
        steps = tasks
    is_joined = steps is tasks
    if not options.get("clone", True) and (is_joined or any(isinstance(step, group) for step in steps[:-1])):
        # `freeze` gives the ids to the chain's own steps, but only to a copy of a group that has a next step.
        self.tasks = tasks = [*map(_with_ids, steps[:-1]), steps[-1]]
    return _prepare_steps(self, args, kwargs, tasks, *more, **options)


def _with_ids(step: Any) -> Any:
    """Return ``step``, or for a group a copy whose tasks have their ids."""
    if not isinstance(step, group):
        return step
    copy = step.clone()
    copy.tasks = [_with_ids(member.clone()) for member in copy.tasks]
    for member in copy.tasks:
        if not isinstance(member, group) and any(_steps([member], copy._app)):
            member.freeze()
    return copy


def _replace_with_one_result(self: Task, sig: Any) -> Any:
    """Collect the results of a final group under the task's id, as Celery does outside a chord's body."""
    last = [*_steps([sig], self.app)][-1:]
    if last and isinstance(last[0], chord) and _ends_in_group(sig):
        sig = _followed_by(sig, self.app.tasks["celery.accumulate"].s(index=0))
    return _replace(self, sig)


def _run_for_outer_chord(self: chord, header: Any, body: Any, *args: Any, **options: Any) -> Any:
    """Send a chord. If it is in the header of another chord, make its body count for that one.

    Celery would count the body for a group between the two chords, or for the inner chord's own header.
    """
    given = self.options | options
    if given.get("chord") and given.get("group_id"):
        for task in final_tasks(body):
            if not (task.options.get("chord") and task.options.get("group_id")):  # as after `Task.replace`
                task.set(**{name: given.get(name) for name in ("chord", "group_id", "group_index")})
            options["group_id"] = task.options["group_id"]
    return _run_chord(self, header, body, *args, **options)


def _clear_in_any_header(header: Any) -> None:
    """Accept a list too, which is the header of a frozen chord after `clone`."""
    for signature in header if isinstance(header, list) else [header]:
        _clear_chord_option(signature)


def final_tasks(signature: Any) -> Iterator[Any]:
    """Yield the tasks whose results are the result of ``signature``."""
    if isinstance(signature, group):
        for task in signature.tasks:
            yield from final_tasks(maybe_signature(task))
    elif isinstance(signature, _chain):
        for step in [*_steps(signature.tasks, signature._app)][-1:]:
            yield from final_tasks(step)
    elif isinstance(signature, chord):
        yield from final_tasks(signature.body)
    else:
        yield signature


def _freeze_in_order(self: group, *args: Any) -> Any:
    """Freeze the members of a group. Celery would reverse those of each nested group."""
    return _freeze_unroll(group([*_members(self.tasks, self._app)], app=self._app), *args)


def _clone_members(self: group, tasks: Any) -> Iterator[Any]:
    """Yield the members of a generator. Celery would number those of each nested group from 0 again."""
    return (member.clone() for member in _members(tasks, self._app))


def _members(tasks: Any, app: Any) -> Iterator[Any]:
    for task in tasks:
        member = maybe_signature(task, app=app)
        if isinstance(member, group):
            yield from _members(member.tasks, app)
        else:
            yield member


def _steps(tasks: Any, app: Any) -> Iterator[Any]:
    """Yield the steps of a chain as Celery runs them: without nested chains and empty groups."""
    for task in tasks:
        step = maybe_signature(task, app=app if type(task) is dict else None)
        members = step.tasks if isinstance(step, group) and type(step.tasks) in {list, tuple} else None
        if isinstance(step, _chain):
            yield from _steps(step.tasks, app)
        elif members and not members[1:] and isinstance(members[0], _chain):  # Celery unpacks this group
            yield from _steps(members, app)
        elif members is None or members:
            yield step


def _ends_in_group(signature: Any) -> bool:
    if isinstance(signature, chord):
        return _ends_in_group(signature.body)
    if isinstance(signature, _chain):
        return any(map(_ends_in_group, [*_steps(signature.tasks, signature._app)][-1:]))
    return isinstance(signature, group)


def _followed_by(signature: Any, step: Any) -> Any:
    """Return a copy of ``signature``, which ends in a group, with ``step`` as the body of that group."""
    if isinstance(signature, group):
        return chord(signature.clone(), step.clone(), app=signature._app)
    copy = signature.clone()
    if isinstance(copy, chord):
        copy.body = _followed_by(copy.body, step)
    else:
        *others, last = _steps(copy.tasks, copy._app)
        copy.tasks = [*others, _followed_by(last, step)]
    return copy
