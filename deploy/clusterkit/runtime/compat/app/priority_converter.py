"""Converts the priority of each call for `priority_order: redis`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from clusterkit.runtime.contract import priority_order


def converting(send: Callable[..., Any], steps: Sequence[int]) -> Callable[..., Any]:
    """Wrap ``send``, Celery's function that publishes a task message, so that it converts the priority."""

    def send_task_message(producer: Any, *args: Any, **options: Any) -> Any:
        return send(_Converter(producer, steps), *args, **options)

    return send_task_message


class _Converter:
    """Stands in for a producer, because a receiver of ``before_task_publish`` may read or set a priority."""

    def __init__(self, producer: Any, steps: Sequence[int]) -> None:
        self._producer, self._steps = producer, steps

    def __getattr__(self, name: str) -> Any:
        return getattr(self._producer, name)

    def publish(self, *args: Any, **options: Any) -> Any:
        if "correlation_id" in options:  # not the event `task-sent`
            own = priority_order.number(options.get("priority"))
            options["headers"] = {**options["headers"], priority_order.HEADER: own}
            options["priority"] = priority_order.for_rabbitmq(own, self._steps)
        return self._producer.publish(*args, **options)
