"""Deploys the temporary cluster of the `local_cluster` fixture, and connects Celery apps to it."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from clusterkit.runtime import configuration
from clusterkit.runtime.compat.app import redirect
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.core.config.celery_settings import NO_LOSS
from clusterkit.runtime.testing import _command


@dataclass(frozen=True)
class LocalCluster:
    """A temporary cluster on this machine, with its own ports, passwords and data."""

    inventory: Path
    """The cluster's inventory directory. Pass it to any `clusterkit` command as `--cluster`."""
    client_file: Path
    """The cluster file of a producer. During the test, `$CLUSTERKIT_CONFIG` names this file."""
    log_directory: Path
    """The directory with the services' log files."""


@contextlib.contextmanager
def deployed(config: pytest.Config, settings: dict[str, Any]) -> Iterator[LocalCluster]:
    """Deploy a cluster, and destroy it after the block."""
    with _command.provided("cluster", config, settings) as reply:
        yield LocalCluster(**{name: Path(path) for name, path in reply.items()})


@contextlib.contextmanager
def connected(cluster: LocalCluster, config: pytest.Config) -> Iterator[None]:
    """Point all Celery apps in this process at the test cluster ``cluster`` during the block."""
    file = ClusterFile.load(cluster.client_file)
    join = partial(configuration.join, cluster=file)
    logs = _WorkerLogs(cluster.log_directory)
    with contextlib.ExitStack() as stack:
        environment = stack.enter_context(pytest.MonkeyPatch.context())
        environment.setenv(CONFIG_VARIABLE, str(cluster.client_file))
        stack.enter_context(redirect.every_app(lambda app: redirect.joined(app, join, NO_LOSS)))
        config.pluginmanager.register(logs)
        stack.callback(config.pluginmanager.unregister, logs)
        yield


class _WorkerLogs:
    """Adds what the workers logged during a test to its report, which pytest prints after a failure."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sizes = {path: path.stat().st_size for path in directory.glob("worker-*.log")}

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        yield
        for path in sorted(self._directory.glob("worker-*.log")):
            with path.open("rb") as file:
                file.seek(self._sizes.get(path, 0))
                item.add_report_section("call", path.name, file.read().decode(errors="replace"))
