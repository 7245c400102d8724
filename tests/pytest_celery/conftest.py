"""The plugin's pytest-celery fixtures, with the example app."""

from __future__ import annotations

import os

import pytest

from clusterkit.ops.build import images
from clusterkit.runtime.testing.containers import *  # noqa: F403


@pytest.fixture(scope="session", autouse=True)
def _engine() -> None:
    if not os.environ.get("CI") and (problem := images.engine_problem()):
        pytest.skip(f"no Docker engine: {problem}")
