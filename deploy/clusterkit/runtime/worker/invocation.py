"""The form in which a node holds a task between its arrival and the pool: `Invocation`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.runtime.compat.amqp.wire import Delivery


@dataclass(eq=False, slots=True)
class Invocation:
    """One delivered call of a task, whose Celery ``Request`` may be built on demand.

    On a prefork node's fast path, it starts with the unparsed ``delivery``, which `parse` replaces with a
    ``request``. Otherwise, it starts with the ``request``. Exactly one of the two is set.
    """

    request: Any = None
    delivery: Delivery | None = None

    @property
    def task(self) -> Any:
        """The Celery task."""
        return (self.delivery or self.request).task

    @property
    def name(self) -> str:
        """The name under which the task is registered."""
        name: str = (self.delivery or self.request).type
        return name

    @property
    def id(self) -> str | None:
        """The task id, or None while the message is unparsed."""
        return None if self.delivery else self.request.id

    @property
    def delivery_tag(self) -> int:
        """The message's position in the order of arrival."""
        return int((self.delivery or self.request.message).delivery_tag)

    def parse(self, build: Callable[[Delivery], Any]) -> Any:
        """Return the request, which ``build`` creates if necessary. Return None if ``build`` does."""
        if self.delivery and (request := build(self.delivery)):
            # In this order, because the thread that stores results reads both.
            self.request = request
            self.delivery = None
        return self.request
