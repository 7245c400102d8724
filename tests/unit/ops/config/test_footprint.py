"""Detection of manual changes on a host."""

from __future__ import annotations

import subprocess

from clusterkit.ops.config.footprint import command, manual_changes
from clusterkit.ops.inventory import loader
from tests.support.harness import ROOT

BEFORE = ["bin: 755 root", "bin/a: 1 100.5", "bin/b: 2 100.5", "releases/old: 755 root", "firewall: ab -"]
NOW = ["bin: 777 root", "bin/a: 1 300.5", "bin/b: 3 210.5", "releases/new: 755 root", "firewall: ab -"]


def test_reports_every_difference_when_no_command_ran() -> None:
    assert manual_changes(BEFORE, NOW, []) == [
        *("bin (changed)", "bin/a (changed)", "bin/b (changed)"),
        *("releases/new (new)", "releases/old (gone)"),
    ]


def test_ignores_changes_made_during_a_command() -> None:
    assert manual_changes(BEFORE, NOW, [(200, 220)]) == ["bin (changed)", "bin/a (changed)"]


def test_the_healers_own_record_is_not_listed(tmp_path) -> None:
    (tmp_path / "rabbitmq").mkdir()
    for name in ("last-peers", "rabbitmq.conf"):
        (tmp_path / "rabbitmq" / name).touch()
    cluster = loader.load("local", ROOT)
    listed = subprocess.getoutput(command(cluster).replace(str(cluster.home), str(tmp_path)))  # noqa: S605
    assert "rabbitmq/rabbitmq.conf:" in listed
    assert "last-peers" not in listed
