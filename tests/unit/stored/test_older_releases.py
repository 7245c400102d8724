"""An entry of the release history that has no configuration rolls back as code only, and says so."""

from __future__ import annotations

import io
import shutil
from dataclasses import replace

import pytest
from rich.console import Console

from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.release import commands
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.records import releases
from tests.support.harness import ROOT


class ChosenError(Exception):
    """Ends a deployment before it visits a host."""


def test_rolls_back_as_code_only_and_says_so(sample, tmp_path, monkeypatch):
    shutil.copytree(ROOT / "deploy/clusters/local", tmp_path / "deploy/clusters/local")
    (tmp_path / "tasks").mkdir()
    cluster = loader.load("local", tmp_path).model_copy(update={"environment": {"MODE": "today"}})
    secrets.of(cluster)
    sample("state-1", cluster.state_dir)
    record = releases.Record.load(cluster)
    old = record.current
    record.start(replace(releases.new_entry("new", "release", "tasks", {}), configuration=1))
    record.complete()

    def stop(deployment):
        raise ChosenError(deployment.target.build, deployment.environment.of("scheduler"))

    monkeypatch.setattr(commands.AppDeployment, "_prepare", stop)
    output = io.StringIO()
    with pytest.raises(ChosenError) as chosen:
        commands.rollback(cluster, Console(file=output))
    assert chosen.value.args == (old.id, {"MODE": "today"})
    assert (
        f"only the code of release {old.id}, because its configuration was not recorded" in output.getvalue()
    )
