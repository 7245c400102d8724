"""Labs shared by the cluster tests, each deployed once: one on Debian 13 and a small one on Debian 14."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from celery import Celery
from harness import ROOT
from labcluster import HOSTS, KEPT_LAB, LAB, MEASUREMENTS, LabCluster, needs_docker, new_lab
from tiers import TIER

#: The app's settings. LAB_PLAIN has characters that systemd would interpret unless they are escaped.
APP_SETTINGS = """
environment: {LAB_PLAIN: 'it''s "$HOME" #1; 100%h \\'}
secrets: {LAB_SECRET: {command: echo hunter2-of-the-lab}}
hooks: {before_release: [id -un > migrated-by]}
writable: [/srv/reports]
"""


@pytest.fixture(scope="package")
def cluster() -> Iterator[LabCluster]:
    """A cluster deployed on seven blank hosts. Tests must leave it healthy."""
    needs_docker()
    if KEPT_LAB:
        yield LabCluster(KEPT_LAB, ROOT / "deploy" / "clusters" / KEPT_LAB)
        return
    with new_lab(LAB, f"HOSTS={HOSTS}") as lab:
        with lab.variables.open("a") as file:
            file.write(APP_SETTINGS)
        MEASUREMENTS.append(f"{HOSTS} hosts from blank to serving: {lab.up()['seconds']} s")
        yield lab


@pytest.fixture(scope="package")
def forky() -> Iterator[LabCluster]:
    """A cluster on Debian 14: one host, or five in `make test-long`. Tests must leave it healthy."""
    with new_lab(f"{LAB}-forky", f"HOSTS={5 if TIER == 'test-long' else 1}", "DEBIAN=forky") as lab:
        lab.up()
        yield lab


@pytest.fixture(scope="package")
def app(cluster: LabCluster) -> Celery:
    return cluster.producer()
