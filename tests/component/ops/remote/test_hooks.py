"""Release hooks: when they run, and how their failures are reported."""

from __future__ import annotations

import contextlib
import io
import json
import re
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.remote.hooks import ReleaseHooks
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.records import releases
from clusterkit.ops.state.records.releases import Record
from tests.support.harness import ROOT
from tests.support.servers.receivers import SLACK_PATH, Receivers

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.state.records.release_entry import How
    from tests.unit.ops.conftest import Inventory

HOOKS = """\
environment: {{CITY: "Århus #1"}}
secrets: {{TOKEN: {{command: echo hunter2}}}}
hooks:
  before_release: ["{before}"]
  after_release: ["echo after $CLUSTERKIT_PREVIOUS $CLUSTERKIT_RELEASE $CLUSTERKIT_CLUSTER >> {log}"]
  on_failure: ["echo failure >> {log}"]
  notify: ["cat >> {log}.json", "echo no such chat; exit 4"]
"""


class Deployments:
    """Runs fake deployments that log hooks and releases to a file."""

    def __init__(self, inventory: Inventory) -> None:
        self.log = inventory.root / "log"
        self.printed = io.StringIO()
        self._inventory = inventory
        self.hook()

    def hook(self, before: str = "echo before $CITY $TOKEN | tee -a {log}") -> None:
        """Set the `before_release` command."""
        self._inventory.settings(x=HOOKS.format(before=before.format(log=self.log), log=self.log))

    def deploy(self, release: str, how: How = "up", error: Exception | None = None) -> list[str]:
        """Deploy a release; return the logged events."""
        self.log.write_text("")
        cluster = self._inventory.load()
        with lock.cluster_lock(cluster):
            record = Record.load(cluster)
            progress = Progress("", [], Console(file=self.printed, width=200))
            environment = app_environment.load(cluster)
            hooks = ReleaseHooks(cluster, record, how, release, environment, {}, progress, self._run)
            with hooks.around():
                with self.log.open("a") as log:
                    log.write(f"services {release}\n")
                if error:
                    raise error
                record.start(releases.new_entry(release, how, ".", {}))
                record.complete()
        return self.events

    def _run(self, order: str) -> str:
        command = [sys.executable, "-I", "-m", "clusterkit.runtime.release.hook"]
        done = subprocess.run(
            command, input=order, cwd=self.log.parent, stdout=subprocess.PIPE, text=True, check=True
        )
        return done.stdout

    @property
    def events(self) -> list[str]:
        return self.log.read_text().splitlines()

    @property
    def notifications(self) -> list[dict[str, Any]]:
        text = self.log.with_name("log.json").read_text().replace("}{", "}\n{")
        return [json.loads(line) for line in text.splitlines()]

    @property
    def audit(self) -> list[dict[str, Any]]:
        return audit.entries(self._inventory.load(), 1)[0].hooks


@pytest.fixture
def deployments(inventory: Inventory) -> Deployments:
    return Deployments(inventory)


def test_hooks_run_once_around_each_new_release(deployments: Deployments) -> None:
    before = "before Århus #1 hunter2"
    assert deployments.deploy("r1") == [before, "services r1", "after r1 test"]
    assert deployments.deploy("r1") == ["services r1"]
    assert deployments.deploy("r2") == [before, "services r2", "after r1 r2 test"]
    assert deployments.deploy("r2", "release") == [before, "services r2", "after r2 r2 test"]
    deployments.hook("true")
    assert deployments.deploy("r2") == ["services r2", "after r2 r2 test"]


def test_rollback_only_notifies(deployments: Deployments) -> None:
    deployments.deploy("r1")
    assert deployments.deploy("r0", "rollback") == ["services r0"]
    last = deployments.notifications[-1]
    assert (last["how"], last["release"], last["previous"], last["outcome"]) == ("rollback", "r0", "r1", "ok")


def test_hook_output_is_shown_and_audited_without_secrets(deployments: Deployments) -> None:
    deployments.deploy("r1")
    assert "before Århus #1 ***<TOKEN>" in deployments.printed.getvalue()
    assert [(entry["hook"], entry["code"]) for entry in deployments.audit] == [
        ("before_release", 0),
        ("after_release", 0),
    ]
    assert deployments.audit[0]["output"] == "before Århus #1 ***<TOKEN>\n"


def test_failed_hook_stops_the_release_before_activation(deployments: Deployments) -> None:
    deployments.hook("echo no table $TOKEN; exit 3")
    with pytest.raises(ReleaseError) as caught:
        deployments.deploy("r1")
    assert str(caught.value) == (
        "release r1 was not activated: hook before_release: `echo no table $TOKEN; exit 3` failed with"
        " exit code 3:\n  no table ***<TOKEN>"
    )
    assert deployments.events == ["failure"]
    assert deployments.audit[0]["output"] == "no table ***<TOKEN>\n"
    assert deployments.notifications[-1]["outcome"] == "failed"


def test_hooks_run_again_after_a_failed_release(deployments: Deployments) -> None:
    with pytest.raises(DeployError, match="no disk"):
        deployments.deploy("r1", error=DeployError("no disk"))
    assert deployments.events[1:] == ["services r1", "failure"]
    assert deployments.notifications[-1]["error"] == "no disk"
    assert len(deployments.deploy("r1")) == 3


def test_failed_notification_is_only_reported(deployments: Deployments) -> None:
    deployments.deploy("r1")
    assert (
        "`echo no such chat; exit 4` failed with exit code 4\n  no such chat"
        in deployments.printed.getvalue()
    )


def test_slack_accepts_the_documented_notification(
    inventory: Inventory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (example,) = re.findall(
        r"(?s)```yaml\n(hooks:\n  notify.*?)```", (ROOT / "docs/howto/release.md").read_text()
    )
    deployments = Deployments(inventory)
    inventory.settings(x=example)
    with contextlib.closing(Receivers("127.0.0.1", tmp_path)) as receivers:
        monkeypatch.setenv("SLACK_WEBHOOK", receivers.url + SLACK_PATH)
        monkeypatch.setenv("no_proxy", "*")
        deployments.deploy("r1")
    assert receivers.slack, deployments.printed.getvalue()
    assert re.fullmatch(r"test: up r1 by .+: ok ", receivers.slack[0]["text"])
