"""A recorded release that has no configuration rolls back as code only, unless it is too old."""

from __future__ import annotations

import io
import shutil
from dataclasses import replace

import pytest
from rich.console import Console

from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy.options import Options
from clusterkit.ops.operations.release import commands
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.records import releases
from clusterkit.runtime.errors import BadInputError
from tests.support.harness import ROOT


class ChosenError(Exception):
    """Ends a deployment before it visits a host."""


@pytest.fixture
def cluster(tmp_path):
    shutil.copytree(ROOT / "deploy/clusters/local", tmp_path / "deploy/clusters/local")
    (tmp_path / "tasks").mkdir()
    cluster = loader.load("local", tmp_path).model_copy(update={"environment": {"MODE": "today"}})
    secrets.of(cluster)
    return cluster


def test_rolls_back_as_code_only_and_says_so(sample, cluster, monkeypatch):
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
        commands.rollback(cluster, Console(file=output), Options(), pytest.fail)
    assert chosen.value.args == (old.id, {"MODE": "today"})
    assert (
        f"only the code of release {old.id}, because its configuration was not recorded" in output.getvalue()
    )


def test_refuses_a_release_whose_runtime_library_is_too_old(cluster):
    record = releases.Record.load(cluster)
    for release, runtime in (("r1", "1.0.0rc2"), ("r2", "1.0.0rc4")):
        record.deployed(release, "up", ".", {})
        record.update_tasks({}, {"parameters": {}, "wrapped": [], "schedule": {}, "runtime": runtime})
    with pytest.raises(BadInputError, match="release r1 was built by a clusterkit older than"):
        commands.rollback(cluster, Console(quiet=True), Options(), pytest.fail)
