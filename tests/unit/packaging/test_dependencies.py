"""What the packages import is what they declare."""

from __future__ import annotations

import ast
import functools
import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement

pytestmark = pytest.mark.component
ROOT = Path(__file__).resolve().parents[3]
#: Components of other packages, which pin the exact version that they need.
BROUGHT_ALONG = {
    "amqp": "celery",
    "asgiref": "django",
    "billiard": "celery",
    "kombu": "celery",
    "pydantic-core": "pydantic",
    "tornado": "flower",
}


@functools.cache
def distributions() -> dict[str, list[str]]:
    # Several distributions have a part of the package `opentelemetry`; this one requires the others.
    return {**packages_distributions(), "opentelemetry": ["opentelemetry-sdk"]}


def imported(folder: Path) -> set[str]:
    """Return the distributions whose packages the modules below ``folder`` import."""
    found = set()
    for path in folder.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names = [node.module]
            found |= {name.partition(".")[0] for name in names}
    own = {"clusterkit", "tasks"}
    return {_normal(distributions().get(name, [name])[0]) for name in found - own - sys.stdlib_module_names}


def _normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


@pytest.mark.parametrize(
    ("project", "folder"),
    [
        *((".", f"deploy/clusterkit/{package}") for package in ("entry", "extras", "ops")),
        ("deploy/clusterkit/runtime", "deploy/clusterkit/runtime"),
        ("deploy/clusterkit/extras/comparison", "deploy/clusterkit/extras/comparison"),
        ("tasks", "tasks/tasks"),
    ],
)
def test_a_package_declares_what_it_imports_except_our_own_packages(project: str, folder: str) -> None:
    declared = tomllib.loads((ROOT / project / "pyproject.toml").read_text())["project"]
    wanted = [*declared["dependencies"], *chain(*declared.get("optional-dependencies", {}).values())]
    wanted += ["ppft", "psutil"] if project == "." else []  # the extra `compare`, which setup.py adds
    names = {_normal(re.split(r"[^\w.-]", requirement)[0]) for requirement in wanted}
    assert [name for name in names if "clusterkit" in name] == [], "anyone could register it on an index"
    missing = {BROUGHT_ALONG.get(name, name) for name in imported(ROOT / folder)} - names
    assert missing == set()


def test_each_dependency_of_the_command_is_bounded_below_its_next_breaking_version():
    lines = (ROOT / "requirements/control.txt").read_text().splitlines()
    pins = [re.match(r"(\S+)==(\d+)\.(\d+)\S*", line) for line in lines if "==" in line]
    for text in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]:
        dependency = Requirement(text)
        tested = [pin for pin in pins if pin[1] == _normal(dependency.name)]
        assert tested, text
        for pin in tested:
            breaking = f"0.{int(pin[3]) + 1}" if pin[2] == "0" else str(int(pin[2]) + 1)
            assert pin[0].partition("==")[2] in dependency.specifier, text
            assert breaking not in dependency.specifier, text
