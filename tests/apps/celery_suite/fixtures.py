"""Overrides for the fixtures in Celery's conftest.py, so that its tests use the cluster's worker."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from celery import Celery
from celery_suite.app import app as suite_app

from clusterkit.runtime import client
from clusterkit.runtime.core.store import backend


@pytest.fixture(scope="session")
def celery_session_app() -> Celery:
    """The worker's app, connected as the operator."""
    app = client.connect(suite_app, path=Path(os.environ["CLUSTERKIT_SUITE"]))
    # Celery skips most tests unless the result backend's URL starts with "redis".
    own = f"{backend.Backend.__module__}:{backend.Backend.__name__}"
    app.loader.override_backends = {"redis": own}
    app.conf.result_backend = app.conf.result_backend.removeprefix(f"{own}+")
    return app


@pytest.fixture
def celery_app(celery_session_app: Celery) -> Celery:
    return celery_session_app


@pytest.fixture(scope="session")
def celery_session_worker(celery_session_app: Celery) -> None:
    """Start no worker: the cluster already runs one."""
