"""Workers run on the versions that the app chooses, in its lock file or in `app_source`."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import BIN, WAIT_TIMEOUT, LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.redeploys()]

NODE = {"name": "work", "pool": "prefork", "queues": ["default"], "concurrency": 1}
APP: dict[str, Any] = {"celery_app": "versions:app", "queues": {"default": {}}, "worker_nodes": [NODE]}
#: Not the newest release of its series, so that only the lock file can be the reason for it.
CELERY = "5.6.2"
MODULE = """\
from importlib.metadata import distributions
from celery import Celery

app = Celery("versions")

@app.task
def installed():
    return {package.name.lower(): package.version for package in distributions()}
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project that allows any Celery, and locks `CELERY`."""
    folder = tmp_path_factory.mktemp("versions")
    (folder / "versions.py").write_text(MODULE)
    (folder / "pyproject.toml").write_text(
        '[project]\nname = "versions"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["celery"]\n'
    )
    lock = ["lock", "--quiet", f"--python={BIN / 'python'}", f"--upgrade-package=celery=={CELERY}"]
    subprocess.run([BIN / "uv", *lock], cwd=folder, check=True)
    return folder


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, project: Path) -> Iterator[LocalCluster]:
    shared.ensure_deployed(app_source=str(project), **APP)
    yield shared
    (shared.home / "releases.json").unlink()  # otherwise the next `up` would keep the rolled-back release
    shared.deployed = ""


def installed(cluster: LocalCluster) -> dict[str, str]:
    cluster.running_slot("worker-work")  # waits until the previous release's node has exited
    found: dict[str, str] = cluster.producer().send_task("versions.installed").get(timeout=WAIT_TIMEOUT)
    return found


def test_runs_on_the_celery_in_the_apps_lock_file(cluster: LocalCluster) -> None:
    found = installed(cluster)
    assert found["celery"] == CELERY
    assert not found.keys() & {"gevent", "eventlet", "greenlet", "httpx", "pydantic", "flower"}


def test_releases_a_requirement_and_rolls_it_back(cluster: LocalCluster, project: Path) -> None:
    source = f"iniconfig>=2,<2.1 + {project}"
    cluster.make("cluster-release", f"APP_SOURCE={source}")
    assert installed(cluster)["iniconfig"] == "2.0.0"
    assert json.loads(cluster.make("cluster-releases", "JSON=1").stdout)[0]["entry"]["source"] == source
    cluster.make("cluster-rollback", "CODE_ONLY=1")
    assert "iniconfig" not in installed(cluster)

    before = cluster.pids()
    cluster.settings(**APP | {"app_source": str(project), "worker_nodes": [NODE | {"pool": "gevent"}]})
    assert "was built without gevent" in cluster.make("cluster-up", code=8).stderr
    assert cluster.pids() == before
    cluster.make("cluster-release")
    assert "gevent" in installed(cluster)
