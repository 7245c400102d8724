"""Shared pytest hooks: selection by tier, distribution over processes, and the report of measurements.

Tests that share servers or ports form a group, which runs in one process, in order. Each folder is a group;
`integration/` has one more for `everypool` and one for other settings. Each file that needs no deployment
is a group.
"""

from __future__ import annotations

import contextlib
import gc
import os
import random
import signal
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import livecluster
import longruns
import pytest
import sharedbroker
import tiers
from cputime import CpuTime
from labcluster import MEASUREMENTS
from progress import Progress
from tiers import COLLECTED, is_selected, tier_of_path
from xdist.scheduler import LoadScopeScheduling

from clusterkit.ops.common.resources import prepare_for_ansible

prepare_for_ansible()

TIER = tiers.current()
#: Files that deploy their own cluster on their own ports. Each is a separate group.
ALONE = {
    "integration/test_benchmarks.py",
    "integration/test_check.py",
    "integration/test_compare.py",
    "integration/test_delay_upgrade.py",
    "integration/test_existing_scope.py",
    "integration/test_init.py",
    "integration/test_known_apps.py",
    "integration/test_provider.py",
    "integration/test_pytest_plugin.py",
    "integration/test_quickstart.py",
    "integration/test_routing.py",
    "integration/test_servers_only.py",
    "cluster/test_alerts.py",
    "cluster/test_apps.py",
    "cluster/test_bastion.py",
    "cluster/test_broker_upgrade.py",
    "cluster/test_clones.py",
    "cluster/test_existing_hosts.py",
    "cluster/test_lab.py",
    "cluster/test_operators.py",
    "cluster/test_python.py",
    "cluster/test_seven_hosts.py",
    "cluster/test_slow_alerts.py",
    "cluster/test_tutorial.py",
    "cluster/test_upgrade.py",
}
#: In this file, each parametrized case is a separate group: it uses no shared cluster.
VERSIONS = "integration/test_versions.py"
#: Files that share the Debian 14 lab. Tests in other files whose first parameter is `forky` join them.
DEBIAN_14 = {"cluster/test_debian14.py", "cluster/test_move.py"}
#: Runs last among the files with its settings: it leaves nodes with other sizes.
RESIZES = Path(__file__).parent / "integration/test_scale.py"
#: Runs last on the shared lab, in whatever order the files were named: it destroys the cluster.
DESTROYS = Path(__file__).parent / "cluster/test_team.py"
EVERY_POOL = "integration, every pool"
OTHER_SETTINGS = "integration, other settings"
#: The longest groups of each tier, in the order in which they start. A group from another folder
#: follows each lab: pytest removes a lab only when it leaves `cluster/`, and idle hosts use CPU time.
LONGEST = (
    "cluster/test_slow_alerts.py",
    "cluster",
    "integration",
    EVERY_POOL,
    OTHER_SETTINGS,
    "compose",
    "Debian 14",
    "pytest_celery",
    "smoke",
)
#: The folders whose tests need no deployment, and pass in any order.
INDEPENDENT = ("tests/unit/", "tests/component/")
#: Timeout of such a test in seconds. Other tests deploy clusters and get more (pyproject.toml).
UNIT_TIMEOUT = 600
#: If set, the seed of a random order for the files in those folders, and for the tests in each file.
SEED = os.environ.get("TEST_SEED")
_KEY = "clusterkit_measurements"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option for `make test-long OLDEST=`."""
    parser.addoption("--oldest", type=float, default="inf", help="minutes for the oldest long tests")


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
        cpu_time = CpuTime(containers=TIER in {"test-hosts", "test-long"})
        cleanup.callback(cpu_time.close)
        config.pluginmanager.register(cpu_time)
    cleanup.enter_context(sharedbroker.for_this_run())
    reporter = config.pluginmanager.getplugin("terminalreporter")
    if reporter and (TIER or config.getoption("numprocesses", None)):
        config.pluginmanager.register(Progress(reporter))
    if TIER == "test-long":
        config.pluginmanager.register(longruns.Recorder(longruns.FILE, config.getoption("oldest")))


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

    `test-integration` and `test-long` collect all folders: their markers may be in any file.
    """
    if TIER in {"test", "test-hosts"} and tier_of_path(collection_path) not in {TIER, ""}:
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Deselect the tests of other tiers, and sort the rest.

    The longest groups come first, so that the processes finish at about the same time. Files with equal
    settings follow one another, so that the cluster is redeployed once for all of them.
    """
    config.stash[COLLECTED] = items.copy()
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item, TIER)])
    items[:] = [item for item in items if is_selected(item, TIER)]
    if SEED:  # a test's place does not depend on the selection, so fewer files can reproduce a failure
        items.sort(key=_random_place)
    yield
    for item in items:
        if item.nodeid.startswith(INDEPENDENT):
            item.add_marker(pytest.mark.timeout(UNIT_TIMEOUT))
    order = {group: number for number, group in enumerate(LONGEST)}
    first: dict[str, int] = {}
    items.sort(
        key=lambda item: (
            order.get(group_of(item.nodeid), len(order)),
            item.path == DESTROYS,
            first.setdefault(settings_of(item), len(first)),
            item.path == RESIZES,
        )
    )


def pytest_collection_finish() -> None:
    """Exempt the imported modules from garbage collection: Celery runs a full one before each fork."""
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a test that `make test` would skip: that tier must prove the same on every machine."""
    report = yield
    if TIER == "test" and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"`make test` skips nothing; mark this test `integration`: {report.longrepr}"
    return report


def _random_place(item: pytest.Item) -> list[float]:
    names = (group_of(item.nodeid), item.nodeid) if item.nodeid.startswith(INDEPENDENT) else ()
    return [random.Random(f"{SEED} {name}").random() for name in names]  # noqa: S311


def settings_of(item: pytest.Item) -> str:
    """Return a sort key that is equal for test files with the same cluster settings."""
    return repr(getattr(getattr(item, "module", None), "SETTINGS", item.path))


class Groups(LoadScopeScheduling):
    """An xdist scheduler that assigns a whole group to a process at a time."""

    def _split_scope(self, nodeid: str) -> str:
        return group_of(nodeid)


def group_of(nodeid: str) -> str:
    """Return the group of a test."""
    _, folder, rest = nodeid.split("/", 2)
    file = f"{folder}/{rest.partition('::')[0]}"
    if nodeid.startswith(INDEPENDENT) or file in ALONE:
        return file
    if file == VERSIONS and "[" in rest:
        return nodeid
    if file in DEBIAN_14 or (folder == "cluster" and "[forky" in rest):
        return "Debian 14"
    return _group_by_settings(file) if folder == "integration" else folder


@cache
def _group_by_settings(file: str) -> str:
    text = (Path(__file__).parent / file).read_text(encoding="utf-8")
    if "\nLIVE_SERVICES" in text:
        return file
    if "\nSETTINGS = everypool.SETTINGS" in text:
        return EVERY_POOL
    return OTHER_SETTINGS if "\nSETTINGS" in text or "\ndef cluster(" in text else "integration"


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> Groups:
    """Distribute tests by group. The `xdist_group` marks of pytest-xdist 3.8 do not work with pytest 9.2."""
    config.option.loadscopereorder = False
    return Groups(config, log)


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
