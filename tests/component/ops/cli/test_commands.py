"""Input validation and output of commands, without a running cluster."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from clusterkit.entry.main import app
from clusterkit.extras.cli import importing
from clusterkit.ops.cli import console, options, producer
from clusterkit.ops.cli.cluster import backup, release
from clusterkit.ops.cli.tasks import failed
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.dev.producer import run
from clusterkit.ops.health.models import NodeStatus
from clusterkit.ops.operations.access import producers
from clusterkit.ops.operations.recovery import backup as backups
from clusterkit.ops.operations.release.summary import RolloutResult
from clusterkit.ops.queues.dead_letters import Survey
from clusterkit.ops.queues.transport import Message
from clusterkit.ops.state import lock
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.credentials.vault import VAULT_VARIABLE, Vault
from clusterkit.runtime.errors import BadInputError, ClusterkitError, NoClusterError
from clusterkit.runtime.monitor.queues.dead_message import DEAD, DeadLetter
from clusterkit.runtime.monitor.queues.replay import Replayed
from tests.support.inputs import vaults
from tests.unit.ops.conftest import Inventory

Call = Callable[..., Result]


@pytest.fixture
def call(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> Call:
    """Return a function that runs `clusterkit` in a checkout with the inventory `test`."""
    monkeypatch.setattr(options, "ROOT", inventory.root)
    monkeypatch.setattr(backup, "ROOT", inventory.root)
    monkeypatch.setenv("CLUSTER", "test")
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.delenv(VAULT_VARIABLE, raising=False)
    return lambda *arguments: CliRunner().invoke(app, [str(argument) for argument in arguments])


def refused(done: Result, kind: type[ClusterkitError]) -> ClusterkitError:
    assert isinstance(done.exception, kind), done.output
    return done.exception


@pytest.mark.parametrize(
    "command",
    [
        "task list",
        "task search ann",
        "task stack 1adc7e9e",
        "task revoke --job prices --yes",
        "failed list",
        "failed show 1adc",
        "failed retry --all",
        "failed drop --all --yes",
        "failed list --dead",
        "failed show --dead 1adc",
        "failed retry --dead --all",
        "failed drop --dead --all --yes",
        "queue dump cpu cpu.jsonl",
        "queue pause cpu --reason outage",
        "queue resume cpu",
        "queue load group_vars",
        "queue remove old --to cpu",
        "cluster import --from redis://old",
        "cluster release",
        "cluster rollback",
        "cluster releases",
        "worker scale cpu 2",
        "host drain h1",
        "host undrain h1",
        "host stop h1",
        "host start h1",
        "cluster status --probe",
        "worker tune",
        "cluster backup",
        "broker restart",
        "broker upgrade",
        "producer export client out",
        "producer rotate client",
        "run -- true",
        "exec -- true",
    ],
)
def test_commands_reject_undeployed_cluster_without_creating_secrets(
    command: str, call: Call, inventory: Inventory
) -> None:
    (inventory.root / "group_vars").touch()
    error = refused(call(*command.split()), NoClusterError)
    assert str(error) == "cluster 'test' is not deployed from this checkout"
    assert error.next_step.startswith("if it was deployed from another checkout")
    assert error.next_step.endswith("for a new cluster: clusterkit up --cluster test")
    assert not (inventory.root / ".cluster").exists()


@pytest.mark.parametrize("arguments", [(), ("",), ("--search", " "), ("1adc7e9e", "--queue", "cpu")])
def test_a_revoke_needs_either_ids_or_filters(arguments: tuple[str, ...], call: Call) -> None:
    error = refused(call("task", "revoke", "--yes", *arguments), BadInputError)
    assert error.next_step.startswith("pass either IDs, or filters")


def test_run_refuses_a_cluster_on_hosts(inventory: Inventory) -> None:
    cluster = inventory.load().model_copy(update={"service_backend": "systemd"})
    with pytest.raises(BadInputError, match="needs a local cluster") as refusal:
        run(cluster, "", ["false"], print)
    assert "clusterkit exec --cluster test -- COMMAND" in refusal.value.next_step


@pytest.mark.parametrize("command", ["retry", "drop"])
def test_dead_alone_is_not_a_selection(command: str, call: Call) -> None:
    error = refused(call("failed", command, "--dead"), BadInputError)
    assert "--all for all of them" in error.next_step


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("retry", "no failed tasks selected"),
        ("drop", "no failed tasks selected"),
        ("retry --since yesterday", "--since 'yesterday' is neither an age nor a time"),
        ("list --since 1h --until 2h", "--since 1h is later than --until 2h"),
    ],
)
def test_failed_commands_refuse_a_missing_or_invalid_selection(
    arguments: str, message: str, call: Call
) -> None:
    assert message in str(refused(call("failed", *arguments.split()), BadInputError))


def test_failed_drop_requires_yes_without_a_terminal(inventory: Inventory) -> None:
    message = "^nothing was dropped: this command would drop 3 of 9 dead letters of cluster 'test'"
    with pytest.raises(BadInputError, match=message) as refusal:
        failed._confirm_drop(inventory.load(), Survey(9, matched=3), DEAD, yes=False)
    assert "repeat the command with --yes" in refusal.value.next_step
    failed._confirm_drop(inventory.load(), Survey(9, matched=3), DEAD, yes=True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("blue --queue cpu", "need a URL"),
        ("blue --idle 5", "need a URL"),
        ("redis://old --schedule-only", "needs a cluster"),
        ("ann:s3cret@old", "is not a valid URL"),
    ],
)
def test_import_refuses_options_that_do_not_fit_its_source(arguments: str, message: str, call: Call) -> None:
    assert message in str(refused(call("cluster", "import", "--from", *arguments.split()), BadInputError))


def test_import_from_a_cluster_has_no_default_destination() -> None:
    with pytest.raises(BadInputError, match="no cluster to import into"):
        importing.import_tasks("blue", yes=True)


def test_drill_requires_drills_enabled(call: Call) -> None:
    assert "does not allow them" in str(refused(call("drill", "poison"), PreflightError))


def test_tune_rejects_args_without_task(call: Call, inventory: Inventory) -> None:
    secrets.of(vaults.writable(inventory.load()))
    error = refused(call("worker", "tune", "--args", "[30]"), BadInputError)
    assert "--args needs --task" in str(error)


def dead_letter(**headers: Any) -> DeadLetter:
    death = {"queue": "cpu", "reason": "delivery_limit", "count": 1}
    headers = {
        "task": "shop.ping",
        "id": "0b6c7fd2-3a44-3f0e-9f3a-1d2c3b4a5e6f",
        "x-death": [death],
        **headers,
    }
    return DeadLetter.of(Message(b'[["secret of Ann"], {}, {}]', {}, headers, tag=1), {"shop.ping": "(note)"})


def test_failed_shows_arguments_unless_redacted(
    capsys: pytest.CaptureFixture[str],
) -> None:
    letter = dead_letter(argsrepr="('secret of Ann',)")
    failed._show(letter.to_json(redact=False, whole=True))
    assert "secret of Ann" in capsys.readouterr().out
    failed._show(letter.to_json(redact=True, whole=True))
    shown = capsys.readouterr().out
    assert "shop.ping" in shown
    assert "Ann" not in shown


def test_failed_retry_reports_skipped_messages_with_reason(capsys: pytest.CaptureFixture[str]) -> None:
    failed._show_replayed(
        Replayed(Counter(cpu=2), Counter({"queue old is not in the inventory: --to QUEUE": 1})), "none"
    )
    assert capsys.readouterr().out.splitlines() == [
        "2 retried in queue cpu",
        "1 skipped: queue old is not in the inventory: --to QUEUE",
    ]


@pytest.mark.parametrize("firewall", [True, False])
def test_producer_export_says_whom_the_firewall_allows(
    call: Call, inventory: Inventory, monkeypatch: pytest.MonkeyPatch, firewall: bool
) -> None:
    cluster = inventory.load().model_copy(update={"service_backend": "systemd", "firewall": firewall})
    monkeypatch.setattr(producer, "load_deployed", lambda *_, **__: cluster)
    monkeypatch.setattr(producers, "export", lambda *_: [])
    output = call("producer", "export", "web", "out").stdout
    assert "follow out/README.md" in output
    assert ("firewall" in output, "operators' machines" in output) == (firewall, firewall)


def test_release_prints_json(capsys: pytest.CaptureFixture[str]) -> None:
    node = NodeStatus("cpu@h1", "prefork", 2, ("cpu",), 2, 0, 0, 0, "")
    release._show(RolloutResult("two", "one", (("h1",), ("h2", "h3")), 9.5, (node,)), as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert (found["release"], found["before"], found["batches"]) == ("two", "one", [["h1"], ["h2", "h3"]])


# User input must be printed verbatim, although Rich treats brackets as markup.


@pytest.mark.parametrize("path", ["cpu[old].jsonl", "dumps[/]cpu.jsonl", "cpu:new:1.jsonl"])
def test_prints_paths_verbatim(path: str, capsys: pytest.CaptureFixture[str]) -> None:
    console.print_line(f"wrote {path}")
    assert capsys.readouterr().out == f"wrote {path}\n"


def test_audit_shows_commands_verbatim_including_the_running_one(
    call: Call, inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console.stdout, "width", 200)  # a narrow table breaks the command's line
    assert call("cluster", "audit").stdout == "no changes to cluster test are recorded\n"
    for typed in (["cluster", "release", "--source", "shop[redis]"], ["host", "drain", "h1"]):
        monkeypatch.setattr("sys.argv", ["clusterkit", *typed])
        with lock.cluster_lock(inventory.load()):
            running = call("cluster", "audit")
    assert "cluster release --source shop[redis]" in running.output
    assert [entry["outcome"] for entry in json.loads(call("cluster", "audit", "--json").stdout)] == [
        "ok",
        "ok",
    ]
    with lock.cluster_lock(inventory.load()):
        found = json.loads(call("cluster", "audit", "--json", "--lines", "1").stdout)
    assert [(entry["command"], entry["outcome"]) for entry in found] == [
        ("host drain h1", "ok"),
        ("host drain h1", "running"),
    ]


def test_secrets_list_omits_values(call: Call, inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    assert call("secrets", "list").stdout == "the app has no secrets on cluster test\n"
    monkeypatch.setenv("SHOP_KEY", "of the shop")
    inventory.settings(secrets="secrets: {DJANGO_KEY: {variable: SHOP_KEY}}")
    (found,) = json.loads(call("secrets", "list", "--json").stdout)
    assert (found["name"], found["services"]) == ("DJANGO_KEY", ["scheduler", "worker-cpu", "worker-io"])
    printed = call("secrets", "list").stdout
    assert "scheduler, all worker nodes" in printed
    assert "not deployed yet" in printed
    assert "of the shop" not in printed


def test_producer_list_shows_permissions(call: Call, inventory: Inventory) -> None:
    inventory.settings(producers="producers: [{name: web, queues: [cpu], results: false, schedule: true}]")
    (web,) = [line.split() for line in call("producer", "list").stdout.splitlines() if line.startswith("web")]
    assert web == ["web", "cpu", "schedule"]
    names = [producer["name"] for producer in json.loads(call("producer", "list", "--json").stdout)]
    assert "web" in names


# Restoring


@pytest.fixture
def backup_of_test(inventory: Inventory, tmp_path: Path) -> list[str]:
    """Return the arguments for restoring a backup of the cluster `test`."""
    (tmp_path / "password").write_text("open sesame")
    then = vaults.cluster_in(tmp_path / "then")
    secrets.of(then)
    content = backups.Backup(
        cluster="test",
        made=datetime(2026, 1, 2, tzinfo=UTC),
        inventory=backups.files_in(inventory.directory)
        | {"vault.yml": (then.directory / "vault.yml").read_bytes()},
        state=backups._state_files(then.state_dir),
        definitions={},
        schedule=(),
    )
    file = tmp_path / "monday.backup"
    file.write_bytes(Vault(tmp_path / "password").encrypt(content.to_bytes()))
    return [str(file), "--password-file", str(tmp_path / "password")]


def test_restore_does_not_overwrite_different_secrets(
    call: Call, inventory: Inventory, backup_of_test: list[str]
) -> None:
    secrets.of(vaults.writable(inventory.load()))
    file = inventory.directory / "vault.yml"
    before = file.read_bytes()
    error = refused(call("cluster", "restore", *backup_of_test, "--keep"), BadInputError)
    assert f"{file} has replaced the backup's secrets" in str(error)
    assert "--force restores the backup with these later secrets" in error.next_step
    assert file.read_bytes() == before


def test_restore_rejects_backup_of_another_cluster(call: Call, backup_of_test: list[str]) -> None:
    error = refused(call("cluster", "restore", *backup_of_test, "--cluster", "prod"), BadInputError)
    assert str(error) == "this is a backup of cluster 'test', not of 'prod'"


def test_restore_requires_password_file_without_a_terminal(call: Call, backup_of_test: list[str]) -> None:
    error = refused(call("cluster", "restore", backup_of_test[0]), BadInputError)
    assert VAULT_VARIABLE in error.next_step
