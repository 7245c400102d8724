"""What a rollback restores of the app's configuration, and what it leaves."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

import pytest
from typer.testing import CliRunner

from clusterkit.entry.main import app
from clusterkit.ops.cli.cluster import release
from clusterkit.ops.config import addresses
from clusterkit.ops.inventory.model.app_settings import AppSettings
from clusterkit.ops.inventory.model.workers import Sizes
from clusterkit.ops.operations.release import commands, summary
from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.records import configurations, releases
from clusterkit.ops.state.records.configurations import Configuration
from clusterkit.runtime.errors import BadInputError

NODE = "name: cpu, queues: [cpu, io, default]"


@pytest.fixture
def read(inventory):
    """Return a function that writes the settings, and returns the cluster, its variables and its record."""

    def write(*nodes, top=""):
        inventory.nodes(*nodes or [NODE])
        file = inventory.directory / "group_vars/all.yml"
        file.write_text(file.read_text() + top)
        cluster = inventory.load()
        environment = app_environment.load(cluster)
        stored = json.dumps(asdict(Configuration.of(cluster, environment.files, environment.secrets)))
        return cluster, environment, Configuration.from_json(json.loads(stored))

    return write


def test_restores_variables_and_limits_but_not_secrets_and_sizes(read):
    *_, old = read(
        f"{NODE}, time_limit: 60, concurrency: 2, environment: {{OWN: a}}",
        top="environment: {MODE: a, GONE: a}\nsecrets: {TOKEN: {command: echo old}}\n",
    )
    cluster, environment, new = read(
        f"{NODE}, memory_max: 1G, concurrency: 8, environment: {{TOKEN: shadow}}",
        "name: added, queues: [io], pool: gevent",
        top="environment: {MODE: b, NEW: b}\nsecrets: {TOKEN: {command: echo new}}\nlog_level: DEBUG\n",
    )
    restored, variables = old.restored(cluster, environment)
    cpu, added = restored.worker_nodes
    assert (cpu.time_limit, cpu.memory_max, cpu.concurrency, added.pool) == (60, None, 8, "gevent")
    assert variables.of("worker-cpu") == {"MODE": "a", "GONE": "a", "OWN": "a", "TOKEN": "new"}
    assert variables.of("worker-added") == {"MODE": "a", "GONE": "a", "TOKEN": "new"}
    assert Configuration.of(restored, (), {}).differences(old) == []
    assert summary.of_rollback("A", old, [new], code_only=False) == (
        (
            "the code of release A; environment.GONE; environment.MODE; environment.NEW;"
            " worker_nodes.cpu.memory_max; worker_nodes.cpu.time_limit; worker_nodes.cpu.environment.OWN;"
            " worker_nodes.cpu.environment.TOKEN"
        ),
        (
            "log_level; secrets.TOKEN; worker_nodes.added; worker_nodes.added.queues;"
            " worker_nodes.cpu.concurrency"
        ),
    )
    restores, leaves = summary.of_rollback("A", old, [new], code_only=True)
    assert (restores, "environment.MODE" in leaves) == ("only the code of release A", True)


@pytest.mark.parametrize(
    ("node", "top", "gone"),
    [
        ("", "", ["OWN", "TOKEN"]),
        (", secrets: {OWN: {command: echo new}}", "environment: {TOKEN: plain}\n", []),
        (", secrets: {TOKEN: {command: echo new}}", "secrets: {OWN: {command: echo new}}\n", ["TOKEN"]),
    ],
)
def test_names_the_secrets_that_a_service_would_lack(read, node, top, gone):
    *_, old = read(
        f"{NODE}, secrets: {{OWN: {{command: echo old}}}}", top="secrets: {TOKEN: {command: echo old}}\n"
    )
    *_, new = read(NODE + node, top=top)
    assert new.lost_secrets(old) == gone


def test_a_rollback_to_a_release_whose_secret_is_gone_needs_consent(read, monkeypatch):
    cluster, _, old = read(NODE, top="secrets: {TOKEN: {command: echo old}}\n")
    cluster.state_dir.mkdir(parents=True, exist_ok=True)
    record = releases.Record(cluster.state_dir / releases.FILE, [])
    for name in "AB":
        record.start(replace(releases.new_entry(name, "release", ".", {}), configuration=1))
        record.complete()
    cluster, _, new = read(NODE)
    assert summary.of_rollback("A", old, [new], code_only=False) == ("the code of release A", "")

    rolled = []
    monkeypatch.setattr(configurations, "load", lambda _: {"A.1": old, "B.1": new})
    monkeypatch.setattr(release, "load_deployed", lambda *_, **__: cluster)
    monkeypatch.setattr(addresses, "resolved", lambda cluster: cluster)
    monkeypatch.setattr(commands.AppDeployment, "roll", lambda _: rolled.append(True))
    refused = CliRunner().invoke(app, ["rollback", "--json"])
    assert (type(refused.exception), rolled) == (BadInputError, [])
    assert "release A had the secret TOKEN, which is gone" in refused.stderr
    for arguments in (["--yes"], ["B"]):
        CliRunner().invoke(app, ["rollback", "--json", *arguments], catch_exceptions=False)
    assert rolled == [True, True]


@pytest.mark.parametrize(
    ("written", "size"), [("", "auto"), (", concurrency: 4", 4), (", concurrency: {max: 6}", Sizes(max=6))]
)
def test_the_concurrency_follows_a_restored_pool(read, written, size):
    *_, old = read(NODE + written)
    cluster, *_ = read(f"{NODE}, pool: gevent, concurrency: 500")
    (node,) = old.applied_to(cluster).worker_nodes
    assert (node.pool, node.concurrency) == ("prefork", size)


def test_a_key_that_the_inventory_left_to_the_app_follows_the_app_again(read):
    *_, old = read()
    cluster, *_ = read(f"{NODE}, time_limit: 5")
    (node,) = old.applied_to(cluster).with_app_settings((AppSettings(time_limit=900),)).worker_nodes
    assert node.time_limit == 900


@pytest.mark.parametrize("hidden", ["secrets: {URL: {command: echo hidden}}\n", "env_file: app.env\n"])
def test_a_variable_that_became_a_secret_or_the_reverse_keeps_todays_value(read, inventory, hidden):
    (inventory.root / "app.env").write_text("URL=hidden\n")
    *as_plain, plain = read(top="environment: {URL: plain}\n")
    *as_secret, secret = read(top=hidden)
    assert plain.restored(*as_secret)[1].of("scheduler") == {"URL": "hidden"}
    assert secret.restored(*as_plain)[1].of("scheduler") == {"URL": "plain"}
    assert plain.differences(secret) == secret.differences(plain) == []
