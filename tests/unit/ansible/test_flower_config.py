"""Tests for Flower's configuration file, rendered by Ansible and executed as Flower does."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import yaml
from ansible.parsing.dataloader import DataLoader
from ansible.template import Templar, trust_as_template

ROLE = Path(__file__).parents[3] / "ansible" / "roles" / "flower"


def options(**instance: Any) -> dict[str, Any]:
    """Render the configuration file for an instance and return its settings."""
    loader = DataLoader()
    variables: dict[str, Any] = yaml.safe_load((ROLE / "defaults" / "main.yml").read_text(encoding="utf-8"))
    variables |= {
        "__flower_state": "/srv/demo/flower/state",
        "__flower_retry_config": "/srv/demo/flower/retry.json",
        "flower_broker_api": "https://flower:x@h7.lab.internal:443/broker-api/",
        "instance": {"name": "flower-viewer", "port": 5555, "users": {"viewer": "xyzzy"}, **instance},
    }
    text = trust_as_template((ROLE / "templates" / "flower.py.j2").read_text(encoding="utf-8"))
    rendered = Templar(loader=loader, variables=variables).template(text, escape_backslashes=False)
    found: dict[str, Any] = {}
    with mock.patch("clusterkit.runtime.services.failure_page.install") as install:
        exec(compile(rendered, "flower.py", "exec"), {}, found)  # noqa: S102 - as Flower does
    return found | {"page": install.call_args.args}


def test_only_the_administrators_instance_gets_the_credentials_for_retries() -> None:
    assert options()["page"] == ("/srv/demo/flower/retry.json",)
    assert options(read_only=True)["page"] == ()


def test_passwords_may_contain_special_characters() -> None:
    found = options(users={"viewer": 'a,b"c', "admin": "d:e\\f"})
    assert found["basic_auth"] == ["admin:d:e\\f", 'viewer:a,b"c']


def test_instance_is_read_only_only_if_configured() -> None:
    assert options()["read_only"] is False
    assert options(read_only=True)["read_only"] is True


def test_url_prefix_is_set_only_if_configured() -> None:
    assert "url_prefix" not in options()
    assert options(url_prefix="admin")["url_prefix"] == "admin"


def test_instances_use_separate_state_files() -> None:
    assert options()["db"] == "/srv/demo/flower/state/flower-viewer"
    assert options(name="flower-admin")["db"] == "/srv/demo/flower/state/flower-admin"
