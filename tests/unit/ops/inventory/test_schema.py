"""The published JSON Schemas, checked with the jsonschema library."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml
from jsonschema import Draft7Validator

from tests.support.harness import ROOT
from tests.unit.ops.conftest import Inventory

PUBLISHED = ROOT / "docs/reference"
#: Without labs, which other tests create and remove.
SHIPPED = sorted(path for path in ROOT.glob("deploy/clusters/*/") if not (path / ".gitignore").exists())


def errors(schema: Path, text: str) -> list[str]:
    content = json.loads(schema.read_text())
    Draft7Validator.check_schema(content)
    return [error.message for error in Draft7Validator(content).iter_errors(yaml.safe_load(text))]


def test_accepts_every_shipped_inventory() -> None:
    assert {"local", "example", "compose"} <= {folder.name for folder in SHIPPED}
    for folder in SHIPPED:
        assert errors(PUBLISHED / "hosts.schema.json", (folder / "hosts.yml").read_text()) == []
        assert errors(PUBLISHED / "settings.schema.json", (folder / "group_vars/all.yml").read_text()) == []


@pytest.mark.parametrize(
    "line",
    [
        "app_source: [shop==1, .]",
        "python: 3.13",
        "ports: {amqp: 5000}",
        "queues: {default: }",
        "hooks:\nenvironment:\nsecrets:\nalerts:\nports:",
        "secrets: {TOKEN: {file: secrets.yml}}",
        "worker_nodes: [{name: a, concurrency: {max: 4}, memory_max: 2G}]",
        "ansible_user: admin",
    ],
)
def test_accepts_what_the_loader_accepts(inventory: Inventory, line: str) -> None:
    inventory.write(f"celery_app: shop\n{line}")
    inventory.load()
    assert errors(PUBLISHED / "settings.schema.json", line) == []


@pytest.mark.parametrize(
    "line",
    [
        "stop_timout: 5",
        "stop_timeout: 0",
        "python: '3.9'",
        "queues: {default: {profile: fast}}",
        "secrets: {TOKEN: value}",
        "worker_nodes: [{pool: gevent}]",
        "worker_nodes: [{name: a, pool: fork}]",
    ],
)
def test_rejects_what_the_loader_rejects(inventory: Inventory, line: str) -> None:
    inventory.write(f"celery_app: shop\n{line}")
    assert inventory.problems
    assert errors(PUBLISHED / "settings.schema.json", line)


@pytest.mark.parametrize("text", ["broker: {}", "workers: {hosts: [h1]}", "all: {vars: {celery_app: shop}}"])
def test_rejects_mistakes_in_hosts(text: str) -> None:
    assert errors(PUBLISHED / "hosts.schema.json", text)
