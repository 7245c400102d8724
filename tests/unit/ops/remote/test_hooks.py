"""The hooks of a release run around it, and what fails is told and leaves a way on."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.remote.hooks import ReleaseHooks
from clusterkit.ops.state import app_environment, audit, lock, releases
from clusterkit.ops.state.releases import Record

if TYPE_CHECKING:
    from clusterkit.ops.state.releases import How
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
    """Deployments of a cluster; the services are a file that notes when they got a release."""

    def __init__(self, inventory: Inventory) -> None:
        self.log = inventory.root / "log"
        self.printed = io.StringIO()
        self._inventory = inventory
        self.hook()

    def hook(self, before: str = "echo before $CITY $TOKEN | tee -a {log}") -> None:
        """Have another command before each release."""
        self._inventory.settings(x=HOOKS.format(before=before.format(log=self.log), log=self.log))

    def deploy(self, release: str, how: How = "up", error: Exception | None = None) -> list[str]:
        """Give a release to the services; return what happened."""
        self.log.write_text("")
        cluster = self._inventory.load()
        with lock.alone(cluster):
            record = Record.load(cluster)
            progress = Progress("", [], Console(file=self.printed, width=200))
            environment = app_environment.load(cluster)
            hooks = ReleaseHooks(cluster, record, how, release, environment, {}, progress, self._run)
            with hooks.around():
                with self.log.open("a") as log:
                    log.write(f"services {release}\n")
                if error:
                    raise error
                record.begin(releases.new_entry(release, how, ".", {}))
                record.complete()
        return self.happened

    def _run(self, order: str) -> str:
        command = [sys.executable, "-I", "-m", "clusterkit.runtime.base.hook"]
        done = subprocess.run(
            command, input=order, cwd=self.log.parent, stdout=subprocess.PIPE, text=True, check=True
        )
        return done.stdout

    @property
    def happened(self) -> list[str]:
        return self.log.read_text().splitlines()

    @property
    def notices(self) -> list[dict[str, Any]]:
        text = self.log.with_name("log.json").read_text().replace("}{", "}\n{")
        return [json.loads(line) for line in text.splitlines()]

    @property
    def audit(self) -> list[dict[str, Any]]:
        return audit.entries(self._inventory.load(), 1)[0].hooks


@pytest.fixture
def deployments(inventory: Inventory) -> Deployments:
    return Deployments(inventory)


def test_hooks_run_around_a_new_release_and_not_again(deployments: Deployments) -> None:
    before = "before Århus #1 hunter2"
    assert deployments.deploy("r1") == [before, "services r1", "after r1 test"]
    assert deployments.deploy("r1") == ["services r1"]
    assert deployments.deploy("r2") == [before, "services r2", "after r1 r2 test"]
    assert deployments.deploy("r2", "release") == [before, "services r2", "after r2 r2 test"]
    deployments.hook("true")
    assert deployments.deploy("r2") == ["services r2", "after r2 r2 test"]


def test_a_rollback_runs_none_and_is_told_of(deployments: Deployments) -> None:
    deployments.deploy("r1")
    assert deployments.deploy("r0", "rollback") == ["services r0"]
    last = deployments.notices[-1]
    assert (last["how"], last["release"], last["previous"], last["outcome"]) == ("rollback", "r0", "r1", "ok")


def test_what_commands_print_is_shown_and_kept_without_secrets(deployments: Deployments) -> None:
    deployments.deploy("r1")
    assert "before Århus #1 ***" in deployments.printed.getvalue()
    assert [(one["hook"], one["code"]) for one in deployments.audit] == [
        ("before_release", 0),
        ("after_release", 0),
    ]
    assert deployments.audit[0]["output"] == "before Århus #1 ***\n"


def test_a_hook_that_fails_ends_the_release_before_the_services_get_it(deployments: Deployments) -> None:
    deployments.hook("echo no table $TOKEN; exit 3")
    with pytest.raises(ReleaseError) as caught:
        deployments.deploy("r1")
    assert str(caught.value) == (
        "nothing was switched to release r1: hook before_release: `echo no table $TOKEN; exit 3` ended with"
        " exit code 3:\n  no table ***"
    )
    assert deployments.happened == ["failure"]
    assert deployments.audit[0]["output"] == "no table ***\n"
    assert deployments.notices[-1]["outcome"] == "failed"


def test_a_release_that_fails_later_goes_through_its_hooks_again(deployments: Deployments) -> None:
    with pytest.raises(DeployError, match="no disk"):
        deployments.deploy("r1", error=DeployError("no disk"))
    assert deployments.happened[1:] == ["services r1", "failure"]
    assert deployments.notices[-1]["error"] == "no disk"
    assert len(deployments.deploy("r1")) == 3


def test_a_notice_that_fails_is_a_note(deployments: Deployments) -> None:
    deployments.deploy("r1")
    assert (
        "`echo no such chat; exit 4` ended with exit code 4\n  no such chat" in deployments.printed.getvalue()
    )
