"""The conventions that all roles follow."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

ANSIBLE = Path(__file__).parents[3] / "ansible"
ROLES = sorted(path for path in (ANSIBLE / "roles").iterdir() if path.is_dir())
NAMES = [role.name for role in ROLES]


def load(path: Path) -> dict[str, Any]:
    return yaml.safe_load(path.read_text(encoding="utf-8")) or {} if path.exists() else {}


@pytest.mark.parametrize("role", ROLES, ids=NAMES)
def test_variables_have_the_role_prefix_and_internal_ones_two_underscores(role: Path) -> None:
    assert all(name.startswith(f"{role.name}_") for name in load(role / "defaults" / "main.yml"))
    internal = load(role / "vars" / "main.yml").keys() - {f"{role.name}_data"}
    assert all(name.startswith(f"__{role.name}_") for name in internal)


def test_the_reference_lists_every_role() -> None:
    page = (ANSIBLE / "README.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE)) == NAMES


@pytest.mark.parametrize("role", ROLES, ids=NAMES)
def test_task_files_have_at_most_85_lines(role: Path) -> None:
    for path in (role / "tasks").glob("*.yml"):
        count = len(path.read_text(encoding="utf-8").splitlines())
        assert count <= 85, f"{path.relative_to(ANSIBLE)} has {count} lines"


def test_roles_and_modules_do_not_mention_kit_commands() -> None:
    """Advice that names a command comes from the playbooks, with values that `clusterkit` passes."""
    files = [*ANSIBLE.glob("library/*.py"), *ANSIBLE.glob("plugins/**/*.py"), *ANSIBLE.glob("roles/**/*.*")]
    named = {
        str(file.relative_to(ANSIBLE)): found
        for file in files
        if file.suffix not in {".md", ".pyc"}
        and (
            found := re.findall(
                r"\bclusterkit (?:cluster|broker|queue|failed) [a-z]+", file.read_text("utf-8")
            )
        )
    }
    assert len(files) > len(ROLES)
    assert named == {}
