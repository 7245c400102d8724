"""A copy of clients/minimal.py submits the troubleshooting page's task that uses `multiprocessing`."""

from __future__ import annotations

import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit.ops.config import cluster_files
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import ROOT, WAIT_TIMEOUT

pytestmark = pytest.mark.alone


@pytest.mark.parametrize(
    ("pool", "code", "expected"),
    [("prefork", 1, "daemonic processes are not allowed to have children"), ("threads", 0, "[1, 4, 9]\n")],
    ids=["prefork", "threads"],
)
def test_multiprocessing_fails_on_prefork_and_works_as_the_guide_says(
    live: LiveCluster, tmp_path: Path, pool: str, code: int, expected: str
) -> None:
    section = (ROOT / "docs/troubleshooting.md").read_text().partition("## Start processes from a task")[2]
    example = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    project = tmp_path / "another-project"
    project.mkdir()
    shutil.copy(ROOT / "clients/minimal.py", project)
    cluster_files.write(live.file("producer"), project / "cluster.json")
    with closing(Workers(live, "default", tmp_path)) as workers:
        (tmp_path / "modules/guide.py").write_text(f"from celery import Celery\napp = Celery()\n{example}")
        options = ("--pool", pool, "--concurrency", "1")
        workers.wait_until_ready(workers.launch(ENTRY, *options, CLUSTERKIT_APP="guide:app"))
        done = subprocess.run(
            [live.release_bin / "python", "minimal.py", "guide.squares", "[[1, 2, 3]]"],
            cwd=project,
            env={"CLUSTERKIT_CONFIG": "cluster.json"},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
    assert done.returncode == code, done.stderr
    assert expected in (done.stderr if code else done.stdout)
