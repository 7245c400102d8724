"""Fixtures that run the kit's Ansible modules in this process."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.fakes.brokerapi import ALL, H1, Broker
from tests.support.playbooks import roles

Call = Callable[..., dict[str, Any]]


@pytest.fixture
def call() -> Call:
    """Return a function that runs a module with arguments and returns its result."""
    return roles.call


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """Return the home of a cluster that does not exist yet, in a path short enough for a socket."""
    return tmp_path / "home"


@pytest.fixture
def supervised(home: Path, call: Call) -> Iterator[Call]:
    """Return a function that applies a set of services in `home`; everything is stopped at the end."""

    def apply(services: list[dict[str, Any]], set_name: str = "things", **more: Any) -> dict[str, Any]:
        place = more.pop("home", str(home))
        return call(
            "services",
            backend="supervisor",
            home=place,
            set=set_name,
            services=services,
            supervisor_bin=str(Path(sys.executable).parent),
            log_directory=f"{place}/log",
            **more,
        )

    yield apply
    call("service_control", backend="supervisor", home=str(home), state="stopped")
    left = call("leftover_processes", home=str(home), timeout=2)
    assert left["processes"] == []


@pytest.fixture
def broker() -> Iterator[Broker]:
    """Return a fake node of a healthy RabbitMQ cluster."""
    with Broker() as running:
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield running
        running.shutdown()


@pytest.fixture
def on_h1(call: Call, broker: Broker) -> Call:
    """Return a function that runs a RabbitMQ module against `broker`, as host h1."""

    def run(name: str, **more: Any) -> dict[str, Any]:
        arguments: dict[str, Any] = {
            "node": H1,
            "members": ALL,
            "url": f"http://127.0.0.1:{broker.server_address[1]}",
            "username": "operator",
            "password": "open-sesame",
            "remedies": {
                "start": "start it",
                "restart": "restart the node on {host}",
                "remove": "remove {host}",
                "repair": "repair",
                "replace": "replace {host}",
            },
            "timeout": 1,
        }
        return call(name, **{**arguments, **more})

    return run
