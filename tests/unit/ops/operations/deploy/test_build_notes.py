"""A deployment names what a new release lacks, even if `check` has built it."""

from unittest.mock import MagicMock, Mock

import pytest

from clusterkit.ops.build.release import Release
from clusterkit.ops.operations.deploy import prepare
from clusterkit.ops.state.records.releases import Record


@pytest.mark.parametrize(("running", "is_noted"), [(None, True), ("older", True), ("cached", False)])
def test_prints_the_notes_of_a_cached_build_unless_it_runs_already(inventory, monkeypatch, running, is_noted):
    cluster, progress, early = inventory.load(), Mock(), MagicMock()
    early.__enter__.return_value.result.return_value = Release("cached", {}, notes=("no key.json",))
    monkeypatch.setattr(Record, "load", lambda _: Mock(target=running and Mock(id=running)))
    monkeypatch.setattr(prepare, "check_hosts", lambda *_, **__: {})
    monkeypatch.setattr(prepare.extra_vars, "targets", lambda *_: {})
    prepare.check_and_build(cluster, progress, "", check=(), known={}, early=early)
    assert progress.notify.call_args.args == (("no key.json",) if is_noted else ())
