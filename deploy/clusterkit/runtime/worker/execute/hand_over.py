"""Decides whether a pool process may leave the storing of a success to the main process (`settle.commits`).

It may only if no code of the app follows the write, because that code could read, forget or announce the
result. A write by the task's own code is never handed over.

A chord's member that is handed over can turn out to be the last. Its run has ended by then, so another job
sends the body (`finish_chord`). That job has the member's request, but nothing that the app has set up for
the run. A member with such a context therefore counts itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery import current_app, signals
from celery.loaders.base import BaseLoader

from clusterkit.runtime.compat.worker import tracer
from clusterkit.runtime.contract import masking
from clusterkit.runtime.core.config.task_keys import is_unique
from clusterkit.runtime.core.publish import chord_bodies
from clusterkit.runtime.core.store import offers, task_context
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.worker.execute import runs
from clusterkit.runtime.worker.node import start_up

if TYPE_CHECKING:
    from collections.abc import Iterable

_AFTER_THE_WRITE: Final = ("task_success", "task_postrun")
#: The signals whose receivers can give a chord's body the context of its last member.
_OF_A_CONTEXT: Final = ("task_prerun", "before_task_publish", "after_task_publish")
#: Receivers of those signals that keep no context.
_WITHOUT_CONTEXT: Final = ("celery.fixups.", "clusterkit.runtime.")
#: The members before this one count themselves. They write the chord's record, and a small chord would gain
#: less than the job for its body costs.
FIRST_MEMBER: Final = 16


def obstacle(task: Any) -> str:
    """Return the feature, such as "on_success", for which ``task`` stores its own results, or ""."""
    return own_obstacle(task) or _receiver(_AFTER_THE_WRITE, start_up.SHARES_NOTHING)


def own_obstacle(task: Any) -> str:
    """Return the `obstacle` among the options of ``task``. Unlike receivers, they are checked only once."""
    obstacles = {
        "another result backend": type(task.backend) is not Backend or task.backend is not task.app.backend,
        "on_success": tracer.has_custom(task, "on_success"),
        "after_return": tracer.has_custom(task, "after_return"),
        "a custom loader": type(task.app.loader).on_process_cleanup is not BaseLoader.on_process_cleanup,
        "a custom Request or Strategy": not runs.has_plain_request(task),
        "a unique key": is_unique(task),
        "early acknowledgement": not task.acks_late,
        "a soft time limit": task.soft_time_limit,
    }
    return next((name for name, applies in obstacles.items() if applies), "")


def _receiver(names: Iterable[str], harmless: tuple[str, ...]) -> str:
    """Describe a receiver of the signals ``names`` whose name starts with none of ``harmless``."""
    connected = [name for name in names if getattr(signals, name).receivers]
    descriptions = (text for _, text in start_up.receivers(connected))
    return next((text for text in descriptions if not text.startswith(harmless)), "") if connected else ""


def allow(task: Any, request: Any) -> None:
    """Allow the hand-over of the result that the function of ``task`` has just returned, if that is safe.

    The caller has checked `own_obstacle`.
    """
    if (offer := offers.current.get()) and _may_hand_over(task, request):
        offer.key = task.backend.get_key_for_task(request.id)
        offer.has_next_steps = bool(request.chain or request.callbacks)


def _may_hand_over(task: Any, request: Any) -> bool:
    # A redelivery has fewer deliveries left, and its earlier commit may have failed.
    if (request.delivery_info or {}).get("redelivered") or _receiver(
        _AFTER_THE_WRITE, start_up.SHARES_NOTHING
    ):
        return False
    if not request.chord:
        return True
    if not isinstance(request.group_index, int) or request.group_index < FIRST_MEMBER:
        return False
    return not (
        masking.running.get()
        or tracer.has_custom(task, "before_start")
        or _receiver(_OF_A_CONTEXT, _WITHOUT_CONTEXT)
        or task_context.current(task.app).headers
    )


def finish_chord(write: offers.Write) -> None:
    """Send the body of the chord that ``write`` has completed, or fail the chord. Runs in a pool process."""
    backend: Any = current_app.backend
    whole, request, _ = backend.member_of(write)
    task = current_app.tasks[request.task]
    masking.running.set(masking.NO_SECRETS)
    with tracer.running(task, request):
        request.chord = chord_bodies.guarded(task, request, request.chord)
        backend.finish_chord(whole, request, is_late=True)
