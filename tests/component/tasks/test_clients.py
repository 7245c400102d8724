"""The example clients have help, and refuse bad input before they connect."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

CLIENTS = Path(__file__).parents[3] / "clients"
NAMES = sorted(path.name for path in CLIENTS.glob("[!_]*.py"))


def run(name: str, *args: str, folder: Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "CLUSTER": "no-such-cluster"}
    return subprocess.run(
        [sys.executable, str(CLIENTS / name), *args],
        capture_output=True,
        text=True,
        timeout=300,
        cwd=folder,
        env=environment,
        check=False,
    )


@pytest.mark.parametrize("name", [name for name in NAMES if name != "minimal.py"])
def test_help_has_examples(name: str, tmp_path: Path) -> None:
    done = run(name, "--help", folder=tmp_path)
    assert done.returncode == 0
    assert "Examples:" in done.stdout
    assert "--cluster NAME" in done.stdout


@pytest.mark.parametrize("name", NAMES)
def test_script_is_executable(name: str) -> None:
    assert os.access(CLIENTS / name, os.X_OK)
    assert (CLIENTS / name).read_text().startswith("#!/usr/bin/env python3\n")


def test_script_switches_to_the_checkouts_venv(tmp_path: Path) -> None:
    """The base interpreter has none of the required packages."""
    bare = Path(sys.base_prefix) / "bin" / "python3"
    done = subprocess.run(
        [bare, CLIENTS / "submit.py", "--help"], capture_output=True, text=True, cwd=tmp_path, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    "line",
    [
        ["submit.py", "tasks.probes.echo", '["x"]'],
        ["submit.py", "--list"],
        ["result.py", "some-id"],
        ["fibonacci.py", "3"],
        ["gather.py", "3"],
        ["job.py", "primes"],
        ["crawl.py", "http://example.org"],
        ["mandelbrot.py", "--out", "picture.png"],
        ["wordcount.py", __file__],
    ],
)
def test_reports_a_missing_cluster(line: list[str], tmp_path: Path) -> None:
    done = run(*line, folder=tmp_path)
    assert (done.returncode, done.stdout) == (13, "")
    assert "no-such-cluster" in done.stderr
    assert "next:" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (["submit.py", "tasks.probes.echo", "[1"], "ARGS is not JSON"),
        (["submit.py", "tasks.probes.echo", "7"], "did you mean '[7]'?"),
        (["submit.py"], "pass a task name or --list"),
        (["result.py", ""], "the id is empty"),
        (["fibonacci.py", "many"], "invalid int value"),
        (["mandelbrot.py", "--out", "picture.txt"], "expected an image file name"),
        (["mandelbrot.py", "--out", "no/such/folder/x.png"], "in an existing folder"),
        (["mandelbrot.py", "--out", "x.png", "--tile", "0"], "a tile is 1 to 512"),
        (["mandelbrot.py", "--out", "x.png", "--width", "100000", "--tile", "1"], "choose larger ones"),
        (["wordcount.py"], "pass a file or a folder"),
        (["wordcount.py", "no-such-file"], "no-such-file"),
    ],
)
def test_bad_input_is_refused_with_the_reason(line: list[str], message: str, tmp_path: Path) -> None:
    done = run(*line, folder=tmp_path)
    assert done.returncode == 2
    assert message in done.stderr
    assert "Traceback" not in done.stderr
