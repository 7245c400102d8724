"""Orders the tests, and distributes them over processes, by what their markers say that they need.

Tests that share a cluster or a lab form a group, which runs in one process, in order. Each other file is a
group of its own.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

import pytest
from xdist.scheduler import LoadScopeScheduling

from tests.support.clusters import everypool

#: The folders whose tests need no deployment, restore their process, and pass in any order.
INDEPENDENT: Final = ("tests/unit/", "tests/component/")
_EVERY_POOL: Final = "integration, every pool"
_OTHER_SETTINGS: Final = "integration, other settings"
#: The longest groups of each tier, in the order in which they start. A group from another folder
#: follows each lab: pytest removes a lab only when it leaves `cluster/`, and idle hosts use CPU time.
_LONGEST: Final = (
    "cluster",
    _OTHER_SETTINGS,
    "integration",
    _EVERY_POOL,
    "compose",
    "Debian 14",
    "pytest_celery",
)


def group_of(item: pytest.Item) -> str:
    """Return the name of a test's group."""
    markers = {marker.name: marker for marker in item.iter_markers()}
    folder = item.nodeid.split("/")[1]
    if item.nodeid.startswith(INDEPENDENT) or "alone" in markers or "live_services" in markers:
        return item.nodeid.partition("::")[0]
    if "debian14" in markers or (folder == "cluster" and "[forky" in item.name):
        return "Debian 14"
    if "redeploys" in markers:
        return _EVERY_POOL if markers["redeploys"].args == (everypool.SETTINGS,) else _OTHER_SETTINGS
    return folder


def sort(items: list[pytest.Item]) -> None:
    """Put the longest groups first, so that the processes finish at about the same time.

    Files with equal settings follow one another, so that the cluster is redeployed once for all of them.
    If a run mixes tiers, the tests that leave Celery patched come after those that need it unpatched.
    """
    # The folders of integration/ share clusters, so moving a file between them must not change the order.
    items.sort(key=lambda item: item.path.name if item.nodeid.startswith("tests/integration/") else "")
    first_use: dict[str, int] = {}

    def place(item: pytest.Item) -> tuple[int, ...]:
        group = group_of(item)
        redeploys = item.get_closest_marker("redeploys")
        settings = repr(redeploys.args if redeploys and redeploys.args else item.path)
        return (
            group != "smoke",  # the longest group of `make test`; it patches nothing
            not item.nodeid.startswith(INDEPENDENT),
            _LONGEST.index(group) if group in _LONGEST else len(_LONGEST),
            bool(item.get_closest_marker("last")),
            first_use.setdefault(settings, len(first_use)),
        )

    items.sort(key=place)


class Distribution:
    """A pytest plugin that gives each xdist worker a whole group at a time.

    Only the workers see markers, so the first worker writes the groups to the controller's ``file``. xdist's
    own `xdist_group` marks do not work with pytest-xdist 3.8 and pytest 9.2.
    """

    def __init__(self, file: Path) -> None:
        self._file = file

    def pytest_configure_node(self, node: Any) -> None:
        """Pass the file's path to a worker."""
        node.workerinput["groups"] = str(self._file)

    @pytest.hookimpl(tryfirst=True)  # before xdist reports the collection to the controller
    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Write the group of each test."""
        worker = getattr(session.config, "workerinput", {})
        if worker.get("workerid") == "gw0":
            groups = {item.nodeid: group_of(item) for item in session.items}
            Path(worker["groups"]).write_text(json.dumps(groups), encoding="utf-8")

    def pytest_xdist_make_scheduler(self, config: pytest.Config, log: object) -> LoadScopeScheduling:
        """Return a scheduler that keeps the order of the groups."""
        config.option.loadscopereorder = False
        return _Scheduler(config, log, self._file)


class _Scheduler(LoadScopeScheduling):
    def __init__(self, config: pytest.Config, log: object, file: Path) -> None:
        super().__init__(config, log)
        self._file = file
        self._groups: dict[str, str] = {}

    def _split_scope(self, nodeid: str) -> str:
        if not self._groups:
            self._groups = json.loads(self._file.read_text(encoding="utf-8"))
        return self._groups[nodeid]
