"""`clusterkit cluster logs` on a Compose project, with a stand-in for the `docker` command."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from clusterkit.entry.main import app
from clusterkit.ops.cli import options
from clusterkit.ops.compose import compose, plan
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.remote.outcomes import Task
from clusterkit.ops.state.credentials import keystore
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from tests.support.harness import ROOT

CONTAINERS = [
    {"Id": name, "Config": {"Labels": {"com.docker.compose.service": name}}}
    for name in ("store", "worker-io")
]
FIRST, LAST = "2026-01-01T00:00:01.000000000Z", "2026-01-01T00:00:03.000000000Z"
DOCKER = f"""\
#!/bin/sh
case "$*" in
  ps*) echo store worker-io ;;
  inspect*) echo '{json.dumps(CONTAINERS)}' ;;
  logs*store) echo cannot read >&2; exit 1 ;;
  logs*worker-io)
    echo '{FIRST} [2026-01-01 00:00:01,000: ERROR/MainProcess] Task a[id-1] raised' >&2
    echo '2026-01-01T00:00:02.000000000Z   its traceback'
    echo '{LAST} [2026-01-01 00:00:03,000: INFO/MainProcess] Task a[id-2] succeeded' >&2 ;;
esac
"""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    shutil.copytree(ROOT / "deploy/clusters/compose", tmp_path / "deploy/clusters/compose")
    (tmp_path / "tasks").mkdir()
    (tmp_path / "docker").write_text(DOCKER)
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(options, "ROOT", tmp_path)
    monkeypatch.setattr(keystore, "has_secrets", lambda _: True)
    found = loader.load("compose", tmp_path)
    file = plan.Project(found).environment_file
    file.parent.mkdir(parents=True)
    file.touch()
    return found


@pytest.fixture
def logs(cluster: Cluster) -> Callable[..., Result]:
    return lambda *more: CliRunner().invoke(app, ["cluster", "logs", "--cluster", cluster.name, *more])


def test_shows_both_streams_of_a_container_in_order(logs: Callable[..., Result]) -> None:
    done = logs("--service", "worker-io")
    assert done.exception is None
    lines = done.stdout.splitlines()
    assert [line.split()[-1] for line in lines] == ["raised", "traceback", "succeeded"]
    assert lines[1] == "worker-io |   its traceback"


def test_fails_for_an_unreadable_or_unknown_container(logs: Callable[..., Result]) -> None:
    done = logs()
    assert isinstance(done.exception, ClusterUnreachableError)
    assert "cannot read the logs of store: cannot read" in done.stdout
    assert "succeeded" in done.stdout
    assert isinstance(logs("--service", "worker-oi").exception, BadInputError)


def test_finds_a_tasks_entries_and_continues_after_a_cursor(cluster: Cluster) -> None:
    def read(cursor: str, task_id: str) -> dict[str, Any]:
        outcome = compose.read_logs(cluster, "worker-io", 5, {"worker-io": {"worker-io": cursor}}, task_id)
        return dict(outcome.of(Task.READ_LOGS)["worker-io"]["logs"][0])

    assert [len(entry["lines"]) for entry in read("", "id-1")["entries"]] == [2]
    assert len(read(FIRST, "")["lines"]) == 2
    assert read(LAST, "") == {"service": "worker-io", "cursor": LAST, "lines": []}
