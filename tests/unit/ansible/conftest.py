"""Fixtures that run the kit's Ansible modules in this process."""

from __future__ import annotations

import contextlib
import importlib
import io
import json
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import ansible.module_utils
import pytest
from brokerapi import ALL, H1, Broker

ANSIBLE = Path(__file__).parents[3] / "ansible"

# Import paths as in Ansible: modules at the top level, shared code under ansible.module_utils.
sys.path.insert(0, str(ANSIBLE / "library"))
ansible.module_utils.__path__.append(str(ANSIBLE / "plugins" / "module_utils"))

Call = Callable[..., dict[str, Any]]

#: Result keys for Ansible's own use: ansible-core 2.19 adds the arguments, and 2.22 the secrets to mask.
_ANSIBLES_OWN = ("invocation", "_ansible_new_secrets")


@pytest.fixture
def call() -> Call:
    """Return a function that runs a module with arguments and returns its result."""
    from ansible.module_utils.testing import patch_module_args  # noqa: PLC0415 - after the path was extended

    def run(name: str, *, check_mode: bool = False, **arguments: Any) -> dict[str, Any]:
        module = importlib.import_module(name)
        output = io.StringIO()
        arguments["_ansible_check_mode"] = check_mode
        with (
            patch_module_args(arguments),
            contextlib.redirect_stdout(output),
            contextlib.suppress(SystemExit),
        ):
            module.main()
        result: dict[str, Any] = json.loads(output.getvalue())
        for key in _ANSIBLES_OWN:
            result.pop(key, None)
        result.setdefault("failed", False)
        return result

    return run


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
            "remedies": {"start": "start it", "remove": "remove {host}", "replace": "replace {host}"},
            "timeout": 1,
        }
        return call(name, **{**arguments, **more})

    return run
