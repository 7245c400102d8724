"""Shared pytest hooks: selection by tier, distribution over processes, and the report of measurements."""

from __future__ import annotations

import contextlib
import gc
import os
import random
import signal
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from clusterkit.ops.common.resources import prepare_for_ansible
from tests.support.clusters import livecluster
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers import sharedbroker
from tests.support.suite import caches, groups, longruns, tiers
from tests.support.suite.cputime import CpuTime
from tests.support.suite.groups import INDEPENDENT
from tests.support.suite.progress import Progress
from tests.support.suite.tiers import COLLECTED, LONG_TARGETS, tier_of_path

prepare_for_ansible()
caches.install()

TIER = tiers.current()
#: Timeout of a unit or component test in seconds. Other tests deploy clusters and get more (pyproject.toml).
UNIT_TIMEOUT = 600
#: If set, the seed of a random order for the files of those tests, and for the tests in each file.
SEED = os.environ.get("TEST_SEED")
_KEY = "clusterkit_measurements"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option for `make test-long SHARD=`."""
    parser.addoption(
        "--shard", type=longruns.shard, default="1/1", help="a part of the long tests, such as 2/8"
    )


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    """Report progress, record long tests, and let tests interrupt the processes that they start."""
    # A shell starts background jobs with SIGINT ignored, and their child processes would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    cleanup = contextlib.ExitStack()
    config.add_cleanup(cleanup.close)
    if os.environ.get("TEST_TIMES"):
        config.option.durations = 20
        cpu_time = CpuTime(TIER, containers=TIER in {"test-hosts", *LONG_TARGETS})
        cleanup.callback(cpu_time.close)
        config.pluginmanager.register(cpu_time)
    cleanup.enter_context(sharedbroker.for_this_run())
    reporter = config.pluginmanager.getplugin("terminalreporter")
    if reporter and (TIER or config.getoption("numprocesses", None)):
        config.pluginmanager.register(Progress(reporter))
    if config.pluginmanager.hasplugin("xdist"):
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        config.pluginmanager.register(groups.Distribution(folder / "groups.json"))
    if TIER in LONG_TARGETS:
        commit = longruns.commit(longruns.FILE)
        config.pluginmanager.register(
            longruns.Recorder(longruns.FILE, TIER, commit, config.getoption("shard"))
        )


@pytest.fixture(scope="module")
def live(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[livecluster.LiveCluster]:
    """The test file's own virtual host and result store, with the inventory keys in the file's `LIVE`."""
    with livecluster.running(
        tmp_path_factory.mktemp("live"), **getattr(request.module, "LIVE", {})
    ) as cluster:
        yield cluster


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Do not import the files of other tiers.

    `test-component` and the long targets collect all folders: their markers may be in any file.
    """
    if TIER in {"test", "test-integration", "test-hosts"} and tier_of_path(collection_path) not in {TIER, ""}:
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Deselect the tests of other tiers, and sort the rest."""
    config.stash[COLLECTED] = items.copy()
    selected = tiers.select(items, TIER)
    config.hook.pytest_deselected(items=list(set(items) - set(selected)))
    items[:] = selected
    if SEED:  # a test's place does not depend on the selection, so fewer files can reproduce a failure
        items.sort(key=_random_place)
    yield
    for item in items:
        if item.nodeid.startswith(INDEPENDENT):
            item.add_marker(pytest.mark.timeout(UNIT_TIMEOUT))
    groups.sort(items)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exempt the imported modules from garbage collection: Celery runs a full one before each fork."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a test that `make test` would skip: that tier must prove the same on every machine."""
    report = yield
    if TIER == "test" and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"`make test` skips nothing; mark this test `component`: {report.longrepr}"
    return report


def _random_place(item: pytest.Item) -> list[float]:
    names = (groups.group_of(item), item.nodeid) if item.nodeid.startswith(INDEPENDENT) else ()
    return [random.Random(f"{SEED} {name}").random() for name in names]  # noqa: S311


@pytest.hookimpl(wrapper=True)
def pytest_sessionfinish(session: pytest.Session) -> Iterator[None]:
    """Send an xdist worker's measurements to the controller process."""
    output = getattr(session.config, "workeroutput", None)
    if output is not None:
        output[_KEY] = MEASUREMENTS
    yield


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: object) -> None:
    """Collect the measurements of an xdist worker that has finished."""
    MEASUREMENTS.extend(getattr(node, "workeroutput", {}).get(_KEY, ()))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the measurements."""
    if MEASUREMENTS:
        terminalreporter.section("measured")
        for line in MEASUREMENTS:
            terminalreporter.line(line)
