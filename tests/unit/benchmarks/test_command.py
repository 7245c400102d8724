"""Tests for the benchmark command's argument validation and its description of the machine."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.benchmarks import machine
from tests.benchmarks.__main__ import WORKLOADS, read_options
from tests.benchmarks.processes import MeasureError


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["publsh"], "no benchmark 'publsh'. Did you mean 'publish'"),
        (["drain", "zebra"], "no benchmark 'zebra'. There are"),
        (["--repeats", "0"], "REPEATS has to be at least 1, not 0"),
        (["everyday", "drain"], "BENCH=everyday runs alone"),
        (["soak", "drain"], "BENCH=soak and BENCH=replicas run alone"),
        (["replicas", "--quick", "--write"], "either QUICK or WRITE"),
        (["drain", "--write"], "WRITE needs BENCH=soak"),
        (["soak", "--repeats", "2"], "takes no REPEATS"),
        (["drain", "--work", "chord"], "WORK and NOSTOCK need BENCH=everyday"),
        (["drain", "--disk", "5"], "DISK, STORES and PROCESSES need BENCH=everyday"),
        (["everyday", "--disk", "-1"], "DISK has to be from 0 to 1000 milliseconds, not -1"),
        (["everyday", "--processes", "0"], "PROCESSES has to be at least 1, not 0"),
        (["everyday", "--work", "chrod-gevent"], "no workload 'chrod'. Did you mean 'chord'"),
        (["everyday", "--work", "chord-bulk"], "'chord' cannot be sent by `submit_many`"),
        (["everyday", "--work", "async-gevent"], "'async' cannot run on gevent"),
        (["sleep", "collect", "--peer", "dramatiq"], "BENCH=collect has no peer 'dramatiq'"),
        (["everyday", "--against", "/"], "AGAINST has to be another checkout of the kit, not /"),
    ],
)
def test_rejects_invalid_arguments(
    arguments: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        read_options(arguments)
    assert expected in capsys.readouterr().err


def test_accepts_every_benchmark_name() -> None:
    assert read_options([*WORKLOADS, "--repeats", "1"]).bench == list(WORKLOADS)
    assert read_options([]).bench == []


def test_selects_the_systems_of_a_peer() -> None:
    assert WORKLOADS["drain"].against(["dramatiq"]).names(quick=False) == [
        "kit",
        "dramatiq",
        "dramatiq, tuned",
    ]


def test_results_are_written_only_for_committed_code(tmp_path: Path) -> None:
    def git(*arguments: str) -> None:
        identity = ("-c", "user.name=test", "-c", "user.email=test@example.org")
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    (tmp_path / "docs").mkdir()
    for name in ("code", "docs/page"):
        (tmp_path / name).write_text("before")
    git("init")
    git("add", ".")
    git("commit", "--message", "first")
    (tmp_path / "docs/page").write_text("metrics")
    machine.refuse_changed(tmp_path)
    assert not machine.hardware(tmp_path)["kit"].endswith("-dirty")
    (tmp_path / "code").write_text("after")
    with pytest.raises(MeasureError, match="commit first"):
        machine.refuse_changed(tmp_path)
    assert machine.hardware(tmp_path)["kit"].endswith("-dirty")


def test_caption_has_the_date_commit_and_machine() -> None:
    facts = {"date": "2026-01-02", "kit": "1a2b3c4", "memory": "8 GiB"}
    assert machine.measured(facts) == "Measured: 2026-01-02; kit: 1a2b3c4; memory: 8 GiB."
