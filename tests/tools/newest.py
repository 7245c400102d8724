#!/usr/bin/env python3
"""Runs tests against the newest release of every dependency, including pinned ones: `make newest`.

The tests run in a clone of the last commit with its own virtual environment, which is kept until the next
run. The output ends with the packages that are newer than in this checkout and the tests that failed. The
exit code is nonzero if a test failed. With UPSTREAM=yes, Celery and kombu come from their main branches.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING
from xml.etree import ElementTree as ET

from rich.console import Console
from rich.markup import escape

from clusterkit.ops.common.makeflags import command_line_variables
from clusterkit.ops.common.tables import new_table

if TYPE_CHECKING:
    from rich.table import Table

ROOT = Path(__file__).resolve().parents[2]
CLONE = ROOT / ".cluster" / ".newest"
#: The tests that run the development environment's Celery. A deployed release installs its own.
WITHOUT_DEPLOYMENT = ["--numprocesses=2", "tests/unit", "tests/component"]
#: The default tests also have the deployments that exercise the most dependencies.
CHOICE = [
    *WITHOUT_DEPLOYMENT,
    "tests/integration/delivery/test_promises.py",
    "tests/integration/delivery/test_failure_reporting.py",
    "tests/integration/producers/test_clients.py",
    "tests/integration/monitoring/test_flower.py",
]
MAIN_BRANCHES = [f"git+https://github.com/celery/{name}@main" for name in ("celery", "kombu")]
#: The version constraints to remove. A bare `<` in requirements/*.in stays: it marks a known incompatibility.
_LIMIT = re.compile(r"(==|,<)\d[\d.]*")


def main() -> None:
    """Create the clone, run the tests in it, and report newer packages and failures."""
    flags = command_line_variables(os.environ.pop("MAKEFLAGS", ""))
    os.environ.pop("MAKELEVEL", None)
    shutil.rmtree(CLONE, ignore_errors=True)
    subprocess.run(["git", "clone", "--quiet", ROOT, CLONE], check=True)
    for file in chain(
        CLONE.glob("requirements/*.in"), [CLONE / "pyproject.toml"], CLONE.glob("deploy/**/pyproject.toml")
    ):
        file.write_text(_LIMIT.sub("", file.read_text(encoding="utf-8")), encoding="utf-8")
    (CLONE / ".venv").mkdir()
    (CLONE / ".venv/cache").symlink_to(ROOT / ".venv/cache")  # reuse downloaded packages
    subprocess.run([CLONE / "requirements/pin", ROOT / ".venv/bin/uv"], check=True)
    subprocess.run(["make", ".venv/.ready-dev"], cwd=CLONE, check=True)
    is_upstream = "--upstream" in sys.argv
    if is_upstream:
        # Without their dependencies: between releases, Celery's main branch may exclude kombu's version.
        install = ["pip", "install", "--no-deps", "--python", str(CLONE / ".venv/bin/python")]
        subprocess.run([ROOT / ".venv/bin/uv", *install, *MAIN_BRANCHES], check=True)

    report = CLONE / ".cluster" / "tests.xml"
    tests = shlex.join(shlex.split(flags.get("TESTS", "")) or (WITHOUT_DEPLOYMENT if is_upstream else CHOICE))
    environment = {**os.environ, "PYTEST_ADDOPTS": f"--junit-xml={report}"}
    done = subprocess.run(["make", "test", f"TESTS={tests}"], cwd=CLONE, env=environment, check=False)
    console = Console()
    console.print(_newer(_installed(ROOT), _installed(CLONE)))
    console.print(_broken(report))
    sys.exit(done.returncode)


def _installed(checkout: Path) -> dict[str, str]:
    """Return package -> version in the environment of a checkout."""
    listed = subprocess.run(
        [ROOT / ".venv/bin/uv", "pip", "list", "--format=json", "--python", checkout / ".venv/bin/python"],
        check=True,
        capture_output=True,
    )
    return {package["name"]: package["version"] for package in json.loads(listed.stdout)}


def _newer(pinned: dict[str, str], newest: dict[str, str]) -> Table:
    table = new_table("What is newer", "package", "pinned", "newest")
    for name in sorted(pinned.keys() | newest.keys()):
        versions = pinned.get(name, "-"), newest.get(name, "-")
        if len({*versions}) > 1:
            table.add_row(name, *versions)
    return table


def _broken(report: Path) -> Table:
    """Return a table of failure counts by file and message; pytest has already listed the tests."""
    reasons = Counter(
        (str(test.get("classname")), problem.get("message", "").partition("\n")[0])
        for test in ET.parse(report).iter("testcase")  # noqa: S314 - pytest wrote it
        for problem in chain(test.iter("failure"), test.iter("error"))
    )
    table = new_table("What broke", "file", "tests", "why", right=("tests",))
    for (file, why), count in reasons.items():
        table.add_row(file, str(count), escape(why))
    return table


if __name__ == "__main__":
    main()
