"""A unit test leaves no process-wide state behind."""

from __future__ import annotations

import logging
import os

import pytest
from celery import Celery, _state, signals
from flower.events import Events

from clusterkit.runtime.compat import registry
from clusterkit.runtime.core.store import periodic_runs


@pytest.mark.parametrize("turn", [1, 2])
def test_a_test_sees_none_of_the_changes_of_the_one_before(
    turn: int, caplog: pytest.LogCaptureFixture
) -> None:
    def leaked() -> dict[str, object]:
        logging.getLogger("leaky").error("a line")
        return {
            "variable": "LEAKY" in os.environ,
            "formatter": "LEAKY" in caplog.text,
            "current app": _state.get_current_app().main == "leaky",
            "shared task": "leaky" in Celery(set_as_current=False).tasks,
            "signal": signals.beat_embedded_init.has_listeners("leaky"),
            "patch": Events.run.__module__.startswith("clusterkit."),
            "global variable": "leaky" in dict(periodic_runs.pending),
        }

    assert [name for name, found in leaked().items() if found] == []
    os.environ["LEAKY"] = "1"
    caplog.handler.setFormatter(logging.Formatter("LEAKY %(message)s"))
    Celery("leaky").task(leaked, name="leaky")
    signals.beat_embedded_init.connect(lambda **_: None, sender="leaky", weak=False)
    registry.apply(registry.Role.FLOWER)
    periodic_runs.pending.append(("leaky", periodic_runs.Run("", "", 0)))
    assert all(leaked().values()), leaked()
