"""`--upgrade-dependencies` reaches the build, and is refused where nothing is built."""

from __future__ import annotations

from unittest import mock

import pytest

from clusterkit.ops.build import release
from clusterkit.ops.operations.deploy import prepare
from clusterkit.ops.operations.deploy.options import Options
from clusterkit.ops.state.records.releases import Record, new_entry
from clusterkit.runtime.errors import BadInputError


@pytest.mark.parametrize("expected", [set(), {release.own_target()}], ids=["after the preflight", "early"])
def test_the_build_upgrades(inventory, monkeypatch, expected):
    cluster, build = inventory.load(), mock.Mock(return_value=release.Release("new", {}))
    monkeypatch.setattr(release, "build", build)
    monkeypatch.setattr(prepare, "_expected_targets", lambda *_: expected)
    monkeypatch.setattr(prepare.extra_vars, "targets", lambda *_: {"h1": release.own_target()})
    early = prepare.EarlyBuild(cluster, "", upgrade=True)
    prepare.check_and_build(cluster, mock.Mock(), "", check=(), known={}, early=early)
    assert [call.kwargs for call in build.call_args_list] == [{"upgrade": True}]


def test_a_pinned_release_is_upgraded_only_with_unpin(inventory, tmp_path):
    cluster = inventory.load()
    record = Record(tmp_path / "releases.json", [new_entry("r1", "rollback", ".", {}, pinned=True)])
    with pytest.raises(BadInputError, match="keeps release r1"):
        Options(upgrade=True).target(cluster, record, "up")
    options = Options(upgrade=True, unpin=True)
    target = options.target(cluster, record, "up")
    assert options.again(record, "up", target) == ("up", "--unpin", "--upgrade-dependencies")
    assert not Options(upgrade=True).target(cluster, record, "release").build
