"""The admission step: asks a list of policies whether a task runs, is delayed in the broker or is held.

Tasks that waited long in the worker would fill its prefetch count and delay unrelated tasks, and a requeue
counts towards the delivery limit. So a task is republished with its estimated wait, and checked again on
arrival. A fixed delay would republish the whole backlog again and again, and a strict order would start only
one task a second, because delays are whole seconds.
"""

from __future__ import annotations

import enum
import functools
from typing import TYPE_CHECKING, Any

from celery.exceptions import TaskRevokedError
from celery.worker.state import task_ready

from clusterkit.runtime.compat.worker.request import replace_execution, restore_execution
from clusterkit.runtime.worker.settle.republish import Delay

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Sequence

    from clusterkit.runtime.worker.settle.requeue import Backlog


class Answer(enum.Enum):
    """A policy's decision on a task. The third possible decision is a `Delay`."""

    RUN = enum.auto()
    """Pass the task to the pool. Later policies are not asked."""
    HOLD = enum.auto()
    """Keep the task in this worker, without a slot. The policy has the request, and admits it again later."""


class Policy:
    """A reason for which a task may have to wait."""

    #: How ``inspect stats`` names this policy if it keeps a task off the fast path.
    feature: str
    #: The names of the tasks about which to ask this policy. Other tasks cost it nothing.
    tasks: Container[str] = ()
    #: Whether to ask only when the pool has room for the task, because the policy counts it as started.
    needs_slot = True

    def needs_parsing(self, name: str) -> bool:
        """Return whether the main process must parse the messages of task ``name``."""
        return name in self.tasks

    def ask(self, request: Any) -> Answer | Delay | None:
        """Decide on ``request``, or return None to leave the decision to the next policy."""
        raise NotImplementedError

    def follow(self, request: Any, answer: Answer | Delay | None, job: Any) -> None:
        """Take note of the final ``answer`` (None after an error), and of the pool's ``job``, if any."""

    def withdraw(self) -> list[Any]:
        """Remove and return the requests that this policy holds."""
        return []


class Admission:
    """Asks ``policies``, in order, about tasks of ``consumer``. ``dispatch`` queues a task for a slot."""

    def __init__(
        self, consumer: Backlog, dispatch: Callable[[Any], None], policies: Sequence[Policy]
    ) -> None:
        self._consumer, self._dispatch, self.policies = consumer, dispatch, policies
        #: The number of prefork slots that held tasks have not given back yet.
        self._unused_slots = 0

    def submit(self, request: Any) -> None:
        """Queue ``request`` for a slot, where `_start` decides on it, unless a policy holds it at once."""
        policies = self._policies_of(request)
        if _ask((each for each in policies if not each.needs_slot), request) is Answer.HOLD:
            return
        if any(each.needs_slot for each in policies):
            request.awaits_admission = True
            replace_execution(request, functools.partial(self._start, request))
        self._dispatch(request)

    def _start(self, request: Any, pool: Any, **options: Any) -> Any:
        """Run, delay or hold ``request``, for which ``pool`` has room."""
        request.awaits_admission = False
        restore_execution(request)
        if request.revoked():
            raise TaskRevokedError(request.id)
        policies, answer, job = self._policies_of(request), None, None
        try:
            answer = _ask(policies, request)
            if answer is Answer.RUN:
                job = request.execute_using_pool(pool, **options)
            elif isinstance(answer, Delay):
                answer.execute(pool)
            elif pool.uses_semaphore:  # not at once: each held task would add a level of recursion
                self._unused_slots += 1
                self._consumer.call_soon(self._release_slots)
        finally:
            for policy in policies:
                policy.follow(request, answer, job)
        return job

    def _release_slots(self) -> None:
        # The next task may be held too, and the loop would sleep before it runs another deferred call.
        while self._unused_slots:
            self._unused_slots -= 1
            self._consumer.controller.semaphore.release()

    def obstacle(self, name: str) -> str:
        """Return the feature, such as "a rate limit", that keeps task ``name`` off the fast path, or ""."""
        return next((each.feature for each in self.policies if each.needs_parsing(name)), "")

    def withdraw(self) -> list[Any]:
        """Remove and return all held requests."""
        self._unused_slots = 0  # Celery resets the semaphore when the connection closes
        return [request for policy in self.policies for request in policy.withdraw()]

    def _policies_of(self, request: Any) -> list[Policy]:
        return [each for each in self.policies if request.type in each.tasks]


def _ask(policies: Iterable[Policy], request: Any) -> Answer | Delay:
    for policy in policies:
        if answer := policy.ask(request):
            if answer is Answer.HOLD:
                task_ready(request)  # it no longer waits for a slot
            return answer
    return Answer.RUN
