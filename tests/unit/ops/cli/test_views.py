"""Terminal output of cluster status and releases."""

from __future__ import annotations

import io
import json
import time
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.cli import views
from clusterkit.ops.cli.cluster import status
from clusterkit.ops.config import cluster_files, urls
from clusterkit.ops.health import checks
from clusterkit.ops.health.models import NodeStatus
from clusterkit.ops.health.probes import Probes
from clusterkit.ops.health.status import Status
from clusterkit.ops.operations.release.listing import KnownRelease
from clusterkit.ops.state.credentials.secrets import generate
from clusterkit.ops.state.records import drain_marks, releases
from clusterkit.ops.state.sharing import host_ssh
from clusterkit.runtime.contract.replies import Leaks, Sizing
from clusterkit.runtime.monitor.catalogue import Finding
from clusterkit.runtime.remedies import Manual

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


@pytest.mark.parametrize(
    ("task", "advised"),
    [
        ("tasks.hello.add", "clusterkit submit tasks.hello.add '[1, 2]' --cluster test"),
        ("tasks.mail.send", "clusterkit submit --list --cluster test"),
    ],
)
def test_suggests_sample_task_only_if_the_app_has_it(inventory: Inventory, task: str, advised: str) -> None:
    cluster = inventory.load()
    cluster.state_dir.mkdir(parents=True)
    secrets = generate()
    file = cluster_files.cluster_file(cluster, secrets, "producer", {task: None})
    cluster_files.write(file, cluster.state_dir / "client.json")
    output = io.StringIO()
    views.show_next(cluster, Console(file=output))
    assert output.getvalue().splitlines()[0] == f"next      {advised}"


@pytest.mark.parametrize(
    ("queues", "shown"),
    [(1, "10 ms"), (40, "10 to 49 ms"), (43, "10 to 49 ms, 1 queue paused, 2 queues busy with tasks")],
)
def test_summarizes_the_probe_times_of_a_node(queues: int, shown: str) -> None:
    probes = Probes(
        {f"q{index}": {"cpu@h1": 10.2 + index} for index in range(40)}, paused={"q40": ["cpu@h1"]}
    )
    node = NodeStatus("cpu@h1", "prefork", 2, tuple(f"q{index}" for index in range(queues)), 2, 0, 0, 0, "")
    assert views._answers(probes, node) == shown


def test_brackets_are_not_parsed_as_markup(inventory: Inventory) -> None:
    cluster = inventory.load()
    cluster.state_dir.mkdir(parents=True)
    mark = drain_marks.mark(cluster, "h2", "full: see [/var/log] and [disk]")
    stuck: Leaks = {"messages": 1, "slots": 0, "last": [{"task": "shop.ping", "id": "ab12", "when": 0}]}
    node = NodeStatus("cpu@h1", "prefork", 1, ("cpu",), 1, 0, 0, 0, "", stuck=stuck)
    found = Status(
        "test",
        "",
        (),
        (node,),
        (),
        (),
        {},
        (Finding("the disk [data] is full", Manual("free up space")),),
        drained=(mark,),
    )
    output = io.StringIO()
    views.show(found, Console(file=output))
    assert "full: see [/var/log] and [disk]" in output.getvalue()
    assert "most recently shop.ping[ab12]" in output.getvalue()
    assert "problem   the disk [data] is full" in output.getvalue()
    entry = releases.new_entry("two", "release", "dist/shop-1.0.whl[redis]", {})
    views.show_releases(
        cluster, [KnownRelease(entry, (), (), current=True, name=entry.id)], Console(file=output, width=200)
    )
    assert "dist/shop-1.0.whl[redis]" in output.getvalue()


def test_shows_size_and_reason_of_autosizing_node() -> None:
    sizing = Sizing(min=1, max=4, need=7, since=time.time() - 125, why="9 tasks waited, of 2 s each")
    node = NodeStatus("cpu@h1", "prefork", 4, ("cpu",), 4, 4, 0, 0, "", sizing=sizing)
    assert list(views.sizing_lines([node, replace(node, retiring=True), replace(node, sizing={})])) == [
        "cpu@h1: concurrency 4 (range 1 to 4, needs 7) for 2m, because 9 tasks waited, of 2 s each"
    ]


@pytest.mark.component
@pytest.mark.parametrize("options", [[], ["-o", "ProxyJump=bastion"]])
def test_prints_no_address_that_is_behind_a_bastion(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    monkeypatch.setattr(host_ssh, "logins", lambda *_: {"h1": ["ssh", "-F", "none", *options, "h1"]})
    cluster = inventory.load()
    cluster.state_dir.mkdir(parents=True)
    file = cluster_files.cluster_file(cluster, generate(), "producer", {})
    cluster_files.write(file, cluster.state_dir / "client.json")
    output = io.StringIO()
    views.show_up(cluster, "no change", Console(file=output))
    assert ("https://" in output.getvalue()) is not bool(options)
    assert ("through the bastion" in output.getvalue()) is bool(options)


@pytest.mark.component
@pytest.mark.parametrize("options", [[], ["-o", "ProxyJump=bastion"]])
def test_status_has_an_address_behind_a_bastion_only_in_json(
    inventory: Inventory,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    options: list[str],
) -> None:
    cluster = inventory.load()
    found = Status("test", "4.2.0", (), (), (), (), urls.pages(cluster), ())
    monkeypatch.setattr(host_ssh, "logins", lambda *_: {"h1": ["ssh", "-F", "none", *options, "h1"]})
    monkeypatch.setattr(status, "load_deployed", lambda *_, **__: cluster)
    monkeypatch.setattr(checks, "status_of", lambda *_, **__: found)
    status.show_status()
    output = capsys.readouterr().out
    assert ("https://" in output) is not bool(options)
    assert ("through the bastion" in output) is bool(options)
    status.show_status(as_json=True)
    assert json.loads(capsys.readouterr().out)["urls"] == found.urls
