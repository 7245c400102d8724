"""The links, paths, modules, functions and packages that the documentation names exist."""

from __future__ import annotations

import re
import subprocess
import tomllib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.version import Version

from clusterkit.runtime import __version__
from tests.tools.reference import ROOT

DOCS = ROOT / "docs"
INDEX = DOCS / "README.md"
GENERATED = DOCS / "reference" / "README.md"
CHANGES = ROOT / "CHANGELOG.md"
GUARANTEES = ROOT / "tests" / "guarantees.md"
PAGES = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *(ROOT / folder / "README.md" for folder in ("ansible", "compose", "deploy", "tasks", "tests")),
    GUARANTEES,
    *sorted(DOCS.glob("**/*.md")),
]

CODE_BLOCK = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
INLINE_CODE = re.compile(r"`([^`\n]+)`")
LINK = re.compile(r"\]\(([^)\s]+)\)")
ENTRY = re.compile(r"^- \[.+?\]\((.+?)\)", re.MULTILINE)
HEADING = re.compile(r"^#+ +(.+)$", re.MULTILINE)
#: A path of this repository in backticks, maybe with a line or a name behind it; not one with a placeholder.
FOLDERS = "ansible|clients|compose|deploy|docs|requirements|tasks|tests"
REPOSITORY_PATH = re.compile(rf"((?:{FOLDERS})/[\w./-]*)(?:::?[\w:]+)?")
#: clusterkit.ops.operations.deploy.up:up, or without the first word, as in the architecture page.
MODULE = re.compile(r"(?<![\w./-])(?:clusterkit\.)?((?:ops|runtime)(?:\.\w+)+(?::\w+(?:\.\w+)*)?)(?![\w/])")
#: A line of a package diagram: a package that imports another, or a package alone.
ARROW = re.compile(r"^ *(?!end$)\b(\w+)(?: --> (\w+))?$", re.MULTILINE)


def _name(page: Path) -> str:
    return str(page.relative_to(ROOT))


def _links(page: Path) -> Iterator[tuple[Path, str]]:
    """Yield the file and the anchor of every link to another page of the repository."""
    text = INLINE_CODE.sub("", CODE_BLOCK.sub("", page.read_text(encoding="utf-8")))
    for target in LINK.findall(text) + re.findall(r'<a href="(.+?)"', text):
        if not re.match(r"[a-z]+:", target):
            path, _, anchor = target.partition("#")
            yield (page.parent / path).resolve() if path else page, anchor


def _anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings as GitHub makes them."""
    found: Counter[str] = Counter()
    anchors = set()
    for heading in HEADING.findall(CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))):
        text = re.sub(r"\]\([^)]*\)", "", heading).lower()
        anchor = re.sub(r"[^\w -]", "", text).strip().replace(" ", "-")
        anchors.add(f"{anchor}-{found[anchor]}" if found[anchor] else anchor)
        found[anchor] += 1
    return anchors


def _is_defined(name: str) -> bool:
    """Return whether a module of clusterkit, or a name in one, exists. The code is read, not imported."""
    parts = name.replace(":", ".").split(".")
    place = ROOT / "deploy" / "clusterkit"
    while parts and (place / parts[0]).is_dir():
        place /= parts.pop(0)
    if parts and (place / f"{parts[0]}.py").is_file():
        place /= f"{parts.pop(0)}.py"
    else:
        place /= "__init__.py"
    text = place.read_text(encoding="utf-8") if place.is_file() else ""
    defines = r"^ *(?:(?:def|class) {0}\b|{0}(?:: .+)? = |from .+ import .*\b{0}\b)"
    return all(re.search(defines.format(part), text, re.MULTILINE) for part in parts)


@pytest.mark.parametrize("page", [*PAGES, CHANGES], ids=_name)
def test_every_link_leads_to_a_file_and_a_heading_that_exist(page: Path) -> None:
    wrong = []
    for path, anchor in _links(page):
        if not path.exists() or (anchor and anchor not in _anchors(path)):
            wrong.append(f"{path.relative_to(ROOT)}#{anchor}")
    assert wrong == []


@pytest.mark.parametrize("page", PAGES, ids=_name)
def test_every_path_that_is_named_exists(page: Path) -> None:
    text = CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))
    named = [REPOSITORY_PATH.fullmatch(code) for code in INLINE_CODE.findall(text)]
    assert [match[1] for match in named if match and not (ROOT / match[1]).exists()] == []


@pytest.mark.parametrize("page", PAGES, ids=_name)
def test_every_module_and_function_that_is_named_exists(page: Path) -> None:
    named = MODULE.findall(page.read_text(encoding="utf-8"))
    assert [name for name in named if not _is_defined(name)] == []


def test_the_change_log_has_a_section_for_this_version() -> None:
    sections = re.findall(r"^## (\S+)", CHANGES.read_text(encoding="utf-8"), re.MULTILINE)
    version, latest = Version(__version__), Version(sections[1])
    assert sections[0] == "Unreleased"
    assert version > latest if version.is_devrelease else version == latest


def test_every_promise_names_a_test_that_exists() -> None:
    rows = re.findall(r"^\| .+[.|] \| (.+) \|$", GUARANTEES.read_text(encoding="utf-8"), re.MULTILINE)
    files = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    assert rows
    assert [row for row in rows if f"def {row.strip('`')}(" not in files] == []


def _listed(index: Path) -> list[Path]:
    return [(index.parent / page).resolve() for page in ENTRY.findall(index.read_text(encoding="utf-8"))]


def test_the_indexes_list_every_page_once_in_the_order_of_the_sidebar() -> None:
    nav = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("  - Home: README.md\n")[2]
    listed = _listed(INDEX) + _listed(GENERATED)
    assert listed == [DOCS / page for page in re.findall(r"- (\S+\.md)$", nav, re.MULTILINE)]
    assert sorted([INDEX, *listed]) == sorted(DOCS.glob("**/*.md"))


def test_the_manual_stays_short() -> None:
    written = [INDEX, *_listed(INDEX)]
    assert len(written) <= 47
    assert sum(len(page.read_text(encoding="utf-8").split()) for page in written) <= 60_000
    assert len((ROOT / "README.md").read_text(encoding="utf-8").split()) <= 750
    assert len(list(_links(INDEX))) <= 47


def test_every_guide_that_the_product_names_exists() -> None:
    """A message spells a page from the root. A docstring of a generated reference links from that page."""
    pattern = (
        r"(\bdocs/(howto/|reference/|decisions/)[a-z0-9.-]*|(\bdocs/|\]\([./a-z]*)[a-z-]+\.md)(#[a-z0-9_-]+)?"
    )
    folders = ["ansible", "clients", "compose", "deploy", "tasks", ":!*.md"]
    named = subprocess.check_output(["git", "grep", "-hoE", pattern, "--", *folders], cwd=ROOT, text=True)
    wrong = []
    for link in set(named.split()):
        name, _, anchor = link.rstrip(".").partition("#")
        page = DOCS / "reference" / name[2:] if name.startswith("](") else ROOT / name
        if not page.exists() or (anchor and anchor not in _anchors(page)):
            wrong.append(link)
    assert "docs/howto/upgrade.md" in named
    assert wrong == []


@pytest.mark.parametrize("package", ["clusterkit.ops", "clusterkit.runtime"])
def test_the_architecture_shows_the_packages_and_the_imports_that_the_linter_allows(package: str) -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["importlinter"]
    layers = next(
        contract["layers"] for contract in contracts["contracts"] if contract.get("containers") == [package]
    )
    layer_of = {name.strip(): number for number, layer in enumerate(layers) for name in layer.split("|")}
    text = (DOCS / "architecture.md").read_text(encoding="utf-8")
    picture = next(block for block in CODE_BLOCK.findall(text) if f"%% {package}\n" in block)
    arrows = ARROW.findall(picture)
    assert {name for arrow in arrows for name in arrow if name} == set(layer_of)
    assert [(arrow, other) for arrow, other in arrows if other and layer_of[arrow] >= layer_of[other]] == []
