"""What a worker node does as its profile and its own settings say."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.runtime._config import profiles


@pytest.mark.parametrize("name", profiles.PROFILES)
def test_no_profile_turns_task_events_off_and_the_node_can(
    name: profiles.Name, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = SimpleNamespace(send_events=True)
    app: Any = SimpleNamespace(tasks={"add": task})
    profile = replace(profiles.PROFILES[name], log_tasks=True)  # other tests read those loggers
    profiles.apply(profile, app)
    assert task.send_events
    monkeypatch.setenv(profiles.NO_EVENTS_VARIABLE, "1")
    profiles.apply(profile, app)
    assert not task.send_events
