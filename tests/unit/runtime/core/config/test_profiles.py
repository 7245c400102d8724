"""How a worker node applies its profile."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.runtime.core.config import profiles


@pytest.mark.parametrize("name", profiles.PROFILES)
def test_only_the_node_setting_turns_task_events_off(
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


@pytest.mark.parametrize("name", ["", "default"])
def test_default_profile_applies_if_named_or_unset(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(profiles.PROFILE_VARIABLE, name)
    assert profiles.current() is profiles.PROFILES["default"]
