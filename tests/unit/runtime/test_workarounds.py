"""The registry of patches, and the page that lists clusterkit's changes to Celery."""

from __future__ import annotations

import ast
import re
from dataclasses import replace
from pathlib import Path
from pkgutil import resolve_name

import pytest

from clusterkit.runtime.compat import registry
from clusterkit.runtime.errors import ClusterkitError
from tests.tools import patchtable

pytestmark = pytest.mark.component
ROOT = Path(__file__).parents[3]
RUNTIME = ROOT / "deploy" / "clusterkit" / "runtime"
SCRIPTS = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/upstream/*.sh")}


@pytest.fixture(scope="module")
def test_names() -> set[str]:
    source = "\n".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    return set(re.findall(r"^def (test_\w+)\(", source, re.MULTILINE))


def test_generated_page_is_up_to_date() -> None:
    assert patchtable.PAGE.read_text() == patchtable.document(), "run make reference"


@pytest.mark.parametrize("patch", registry.PATCHES, ids=lambda patch: patch.function)
def test_patch_names_a_function_and_a_test_that_exist(patch: registry.Patch, test_names: set[str]) -> None:
    assert callable(resolve_name(f"clusterkit.runtime.compat.{patch.function}"))
    assert patch.test in test_names
    assert patch.versions
    patch.check()


@pytest.mark.parametrize("patch", registry.PATCHES, ids=lambda patch: patch.function)
def test_patch_cites_a_report_or_a_script_or_says_why_not(patch: registry.Patch) -> None:
    assert patch.evidence
    for evidence in set(patch.evidence) - {registry.NOT_A_BUG, registry.WITHHELD}:
        assert evidence in SCRIPTS or re.fullmatch(r"[\w-]+/[\w-]+#\d+", evidence)


@pytest.mark.parametrize("requirement", ["no_such_module:name", "json:no_such_name", "shlex:quote(other)"])
def test_unmet_requirement_is_reported(requirement: str) -> None:
    with pytest.raises(ClusterkitError, match=re.escape(requirement)):
        replace(registry.PATCHES[0], requires=(requirement,)).check()


def assigned_library_names(path: Path) -> set[str]:
    """Return the attributes of imported libraries that the module ``path`` assigns, as `owner.name`."""
    imported = set()
    assigned = []
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import | ast.ImportFrom) and "clusterkit" not in ast.unparse(node):
            imported |= {(alias.asname or alias.name).partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            assigned.append(ast.unparse(node))
    names = [name.split(".") for name in assigned if "(" not in name]
    return {".".join(parts[-2:]) for parts in names if parts[0] in imported}


def test_the_page_lists_the_patches_outside_the_registry() -> None:
    registered = {
        RUNTIME / "compat" / f"{patch.function.partition(':')[0].replace('.', '/')}.py"
        for patch in registry.PATCHES
    }
    modules = {*RUNTIME.parent.rglob("*.py"), *(ROOT / "ansible").rglob("*.py")} - registered
    names = {name for path in modules for name in assigned_library_names(path)} - {"sys.argv"}
    assert "socket.connect" in names
    assert [name for name in sorted(names) if f"`{name}`" not in patchtable.OTHERS] == []


def test_extensions_name_modules_and_tests_that_exist(test_names: set[str]) -> None:
    page = patchtable.EXTENSIONS.read_text()
    assert [path for path in re.findall(r"`([\w/]+\.py)`", page) if not (RUNTIME / path).exists()] == []
    assert set(re.findall(r"`(test_\w+)`", page)) - test_names == set()
    assert set(re.findall(r"`(tests/upstream/.+?)`", page)) - SCRIPTS == set()


def test_each_upstream_bug_is_fixed_or_listed_with_its_version_and_workaround() -> None:
    fixes = patchtable.PAGE.read_text()
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    listed = re.findall(
        r"^\| [^|]*\d\.\d[^|]* \| [^|]+ \| [^|]+ \| `(tests/upstream/.+?)` \|$", page, re.MULTILINE
    )
    assert set(listed) - SCRIPTS == set()
    unfixed = {script for script in SCRIPTS if f"`{script}`" not in fixes}
    assert unfixed - set(listed) == set(), "cite the script where it is fixed, or in docs/troubleshooting.md"


def test_extension_cites_a_report_or_a_script_or_says_why_not() -> None:
    page = patchtable.EXTENSIONS.read_text()
    tables = re.findall(r"^\| (?!Call \|).+\n\| ---.+\n((?:\|.+\n)+)", page, re.MULTILINE)
    problems = [row.split("|")[1].strip() for table in tables for row in table.splitlines()]
    evidence = r"\[([\w-]+)#(\d+)\]\(https://github\.com/[\w-]+/\1/issues/\2\)|`tests/upstream/.+?`|†"
    assert problems
    assert [problem for problem in problems if not re.search(evidence, problem)] == []


@pytest.mark.parametrize(
    ("pattern", "allowed_in"),
    [
        (r"noqa:.*SLF001", None),  # ruff allows private access in compat, and refuses it elsewhere
        (r"\b(?:get|set|has)attr\([^,]+, \"_[a-z]", "compat"),
        (r"from (?:amqp|billiard|celery|kombu|redbeat|redis)\S* import .*\b_[a-z]", "compat"),
        (r"cell_contents|getclosurevars|__closure__", None),
        (r"consumer: Any\b", None),
    ],
)
def test_library_internals_are_used_only_in_compat(pattern: str, allowed_in: str | None) -> None:
    modules = [path for path in RUNTIME.rglob("*.py") if allowed_in not in path.parts]
    assert [path.name for path in modules if re.search(pattern, path.read_text())] == []
