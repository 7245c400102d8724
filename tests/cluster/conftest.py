"""Labs shared by the cluster tests, each deployed once: three hosts of Debian 13, and three of Debian 14."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator

import pytest
from celery import Celery

from tests.support.commands import forkserver
from tests.support.harness import ENVIRONMENT, ROOT
from tests.support.lab import labapp
from tests.support.lab.labcluster import KEPT_LAB, LAB, MEASUREMENTS, LabCluster, needs_docker, new_lab


@pytest.fixture(scope="package")
def cluster() -> Iterator[LabCluster]:
    """`labapp` on three hosts, each with a broker, a result store and workers. Tests leave it healthy."""
    needs_docker()
    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in ("GITHUB_ACTIONS", "GITLAB_CI"):  # such a job may not generate a cluster's secrets
            patch.delenv(name, raising=False)
            patch.delitem(ENVIRONMENT, name, raising=False)
        # Each status that a test takes in this process runs a playbook, which is cheaper as a fork.
        for name, value in forkserver.environment({}).items():
            patch.setenv(name, os.environ.get(name, value))
        if KEPT_LAB:
            lab = LabCluster(KEPT_LAB, ROOT / "deploy" / "clusters" / KEPT_LAB)
            if not lab.variables.exists():
                lab.create_hosts(3)
        else:
            lab = stack.enter_context(new_lab(LAB, 3))
            stack.callback(shutil.rmtree, ROOT / labapp.source(lab), ignore_errors=True)
        if not (KEPT_LAB and (lab.home / "client.json").exists()):
            labapp.create(lab)
            labapp.write_settings(lab)
            MEASUREMENTS.append(f"first deployment to 3 hosts: {lab.up()['seconds']} s")
        yield lab


@pytest.fixture(scope="package")
def forky() -> Iterator[LabCluster]:
    """The example app on three hosts of Debian 14, for long tests. Tests must leave it healthy."""
    with new_lab(f"{LAB}-forky", 3, "forky") as lab:
        lab.up()
        yield lab


@pytest.fixture
def app(cluster: LabCluster) -> Celery:
    return cluster.producer()
