"""The recorder says when the size limit shortens the history's period, and a day before."""

from __future__ import annotations

import shutil
from pathlib import Path

import kombu
import pytest

from clusterkit.runtime.monitor.history.period import PeriodWatch
from clusterkit.runtime.monitor.history.queries import Coverage
from clusterkit.runtime.monitor.history.recorder import Recorder

HOUR = 3_600
WEEK = 168 * HOUR
NOW = 100 * WEEK


def test_gives_the_real_periods_of_a_full_history() -> None:
    watch = PeriodWatch(WEEK, "32 MiB")
    watch.update(NOW, Coverage(NOW - WEEK, NOW, NOW - 9 * HOUR, NOW - 50 * HOUR), 1)
    assert "to 9h 0m instead of 7d 0h; it has the failed tasks of 2d 2h" in watch.remark
    watch.update(NOW, Coverage(NOW - WEEK, NOW, NOW - WEEK - 1, None), 0.9)
    assert not watch.remark, "tasks were deleted only by age"


@pytest.mark.parametrize(
    ("an_hour_ago", "fullness", "left"),
    [(0.5, 0.75, "1h 0m"), (0, 0.4, ""), (0.9, 0.9, ""), (0.59, 0.6, ""), (0.949, 0.952, "")],
    ids=["filling", "a burst in a small file", "steady", "more than a day left", "age comes first"],
)
def test_warns_before_the_history_is_full(an_hour_ago: float, fullness: float, left: str) -> None:
    watch = PeriodWatch(WEEK, "32 MiB")
    coverage = Coverage(NOW - 5 * HOUR, NOW, 0, None)
    watch.update(NOW - HOUR, coverage, an_hour_ago)
    assert not watch.remark
    watch.update(NOW, coverage, fullness)
    assert f"will reach its size limit (32 MiB) in {left}" in watch.remark if left else not watch.remark


@pytest.mark.parametrize(
    ("disk_gib", "max_mib", "limit"),
    [
        (10, None, "2,048 MiB, the default for its disk"),
        (80, None, "10,240 MiB, the default for its disk"),
        (1_000, None, "16,384 MiB, the default for its disk"),
        (80, 100, "100 MiB"),
        (80, 36_000, "36,000 MiB"),
    ],
)
def test_the_size_limit_follows_the_disk_unless_it_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk_gib: int, max_mib: int | None, limit: str
) -> None:
    disk = shutil.disk_usage(tmp_path)._replace(total=disk_gib * 2**30, free=disk_gib * 2**30)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    (path := tmp_path / "history").touch()
    recorder = Recorder(kombu.Connection(), path, days=7, max_mib=max_mib, reserve_mib=0, arguments=True)
    assert limit.startswith(f"{recorder._limit() // 2**20:,} MiB")
    recorder.period.update(NOW, Coverage(NOW - WEEK, NOW, NOW - HOUR, None), 1)
    assert f"the size limit ({limit}) has cut" in recorder.period.remark
