"""Tests for planning a service set's changes, including after an interrupted run."""

from __future__ import annotations

import inspect
import os
import time
from pathlib import Path
from typing import Any

import pytest
from ansible.module_utils.clusterkit_service_options import SERVICE
from ansible.module_utils.clusterkit_service_plan import Run
from ansible.module_utils.clusterkit_services import Backend, Installed, State
from ansible.module_utils.clusterkit_slots import ACTIVE, NEW, RETIRED
from ansible.module_utils.clusterkit_supervisor import Supervisor
from ansible.module_utils.clusterkit_systemd import Systemd

RUNNING, STOPPING, STOPPED = State("RUNNING"), State("STOPPING"), State()


class FakeBackend:
    """A read-only fake backend. Maps each service to its mark, its state, and whether it is current."""

    home = "/srv/demo"

    def __init__(self, **services: tuple[str, State, bool]) -> None:
        self.services = {name.replace("_", "."): found for name, found in services.items()}

    def installed(self) -> dict[str, Installed]:
        return {
            name: Installed(name, "workers", 1, 1, mark, "") for name, (mark, *_) in self.services.items()
        }

    def states(self, names: list[str]) -> dict[str, State]:
        return {name: self.services[name][1] if name in self.services else State() for name in names}

    def runs_as(self, service: dict[str, Any]) -> bool:
        return self.services[service["name"]][2]


def run_of(found: FakeBackend, *names: str, handover: bool = True, command: str = "/bin/x") -> Any:
    defaults = {name: option.get("default") for name, option in SERVICE.items()}
    services = [{**defaults, "name": name, "command": command, "handover": handover} for name in names]
    common = {
        "set": "workers",
        "user": "",
        "directories": [],
        "restart": True,
        "keep_serving": False,
        "timeout": 1,
    }
    return Run(found, {**common, "services": services})


def plan(found: FakeBackend, *names: str, handover: bool = True) -> dict[str, Any]:
    """Return the non-empty parts of the plan for running the services `names`."""
    result = run_of(found, *names, handover=handover).changes.result()
    return {key: value for key, value in result.items() if value and key != "changed"}


@pytest.mark.parametrize(
    ("found", "planned"),
    [
        pytest.param(FakeBackend(), {"started": ["w"]}, id="nothing is there"),
        pytest.param(FakeBackend(w=(ACTIVE, RUNNING, True)), {}, id="it is as wanted"),
        pytest.param(
            FakeBackend(w=(ACTIVE, RUNNING, False)),
            {"joining": [{"name": "w.b", "replaces": "w"}]},
            id="the old one goes on beside the new one",
        ),
        pytest.param(
            FakeBackend(w=("", RUNNING, False)),
            {"joining": [{"name": "w.b", "replaces": "w"}]},
            id="also one from before there were slots",
        ),
        pytest.param(
            FakeBackend(w=(RETIRED, STOPPED, False), w_b=(ACTIVE, RUNNING, True)),
            {},
            id="deleting a replaced slot is no change",
        ),
        pytest.param(
            FakeBackend(w=(RETIRED, STOPPING, False), w_b=(ACTIVE, RUNNING, True)),
            {},
            id="a stopping service is left alone",
        ),
        pytest.param(
            FakeBackend(w=(RETIRED, RUNNING, False), w_b=(ACTIVE, RUNNING, True)),
            {"retired": ["w"]},
            id="retired, but never signalled to stop",
        ),
        pytest.param(
            FakeBackend(w=(ACTIVE, RUNNING, False), w_b=(ACTIVE, RUNNING, True)),
            {"retired": ["w"]},
            id="interrupted between the two marks",
        ),
        pytest.param(
            FakeBackend(w=(ACTIVE, RUNNING, True), w_b=(NEW, RUNNING, False)),
            {"retired": ["w.b"]},
            id="the new one is not wanted any more",
        ),
    ],
)
def test_plans_changes_for_service_with_slots(found: FakeBackend, planned: dict[str, Any]) -> None:
    assert plan(found, "w") == planned


@pytest.mark.parametrize(("uptime", "restarted"), [(50, set()), (5000, {"w"})])
def test_restarts_a_service_that_started_before_its_release_was_repaired(
    tmp_path: Path, uptime: int, restarted: set[str]
) -> None:
    (tmp_path / "wheels.index").touch()
    os.utime(tmp_path / "wheels.index", (0, time.time() - 500))
    backend = FakeBackend(w=("", State("RUNNING", uptime=uptime), True))
    run = run_of(backend, "w", handover=False, command=f"{tmp_path}/venv/bin/celery beat")
    assert run.changes.restarted == restarted


def test_removal_waits_unless_service_has_slots() -> None:
    found = FakeBackend(a=("", RUNNING, True), b=(ACTIVE, RUNNING, True), c=("", STOPPED, True))
    assert plan(found) == {"removed": ["a", "c"], "retired": ["b"]}


@pytest.mark.parametrize("backend", [Systemd, Supervisor])
def test_backends_implement_protocol(backend: type) -> None:
    for name, method in inspect.getmembers(Backend, inspect.isfunction):
        if not name.startswith("_"):
            wanted, actual = inspect.signature(method), inspect.signature(getattr(backend, name))
            assert list(actual.parameters.values()) == list(wanted.parameters.values()), name


@pytest.mark.parametrize(
    ("found", "summary"),
    [
        (FakeBackend(), {"w": "add"}),
        (FakeBackend(w_b=(ACTIVE, STOPPED, True)), {"w": "start"}),
        (FakeBackend(w=(ACTIVE, RUNNING, False)), {"w": "replace"}),
        (FakeBackend(w=(ACTIVE, RUNNING, True), x_b=(ACTIVE, RUNNING, True)), {"x": "remove"}),
        (FakeBackend(w=(RETIRED, STOPPED, False), w_b=(ACTIVE, RUNNING, True)), {}),
        (FakeBackend(w=(ACTIVE, RUNNING, True), x=(RETIRED, STOPPED, False)), {}),
    ],
)
def test_summary_names_services_and_omits_retired_slots(found: FakeBackend, summary: dict[str, str]) -> None:
    assert run_of(found, "w").summary() == summary
