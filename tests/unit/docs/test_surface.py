"""No entry of the public surface disappears or changes unannounced."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.tools import stablejson, surface

DEPRECATED = "### Deprecated\n- `key old`\n"


def test_the_list_matches_the_code() -> None:
    assert surface.unannounced() == []
    assert surface.parse(surface.LIST.read_text(encoding="utf-8")) == surface.current(), "run make reference"


def test_lists_the_fields_of_every_command_that_prints_json() -> None:
    names = [name.split() for name in surface.current()]
    commands = {tuple(words[1:-1]) for words in names if words[-1] == "--json"}
    assert commands == {tuple(words[1:-1]) for words in names if words[0] == "json"}


def test_only_the_listed_json_fields_are_stable() -> None:
    stable = {
        name
        for name, properties in surface.current().items()
        if name.startswith("json ") and "provisional" not in properties
    }
    assert stablejson.ENTRIES - stable == set()
    assert len(stable) <= 400, "each stable field is frozen until the next major release"
    assert {"json cluster status .nodes[]", "json cluster status .urls.*"} <= stable
    assert not stablejson.is_stable("json cluster status .nodes[].new_field")


def test_regenerating_drops_no_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = surface.document({**surface.current(), "key gone": set()})
    monkeypatch.setattr(surface, "LIST", tmp_path / "surface.txt")
    surface.LIST.write_text(text, encoding="utf-8")
    with pytest.raises(SystemExit, match="`key gone` was removed"):
        surface.main()
    assert surface.LIST.read_text(encoding="utf-8") == text


@pytest.mark.parametrize(
    ("old", "new", "changes"),
    [
        ("key a  default=1", "key a  default=2", ["`key a` has lost default=1"]),
        ("key a", "key a  required", ["`key a` has become required"]),
        ("key a", "key a  provisional", ["`key a` has become provisional"]),
        ("key a", "key a\nkey a.b  required", ["`key a.b` is new and required"]),
        ("command a\ncommand a --json\njson a .b", "", ["`command a` was removed"]),
        ("key a  required  string", "key a  array  string\nkey b\nkey b.c  required", []),
    ],
)
def test_reports_only_incompatible_changes(old: str, new: str, changes: list[str]) -> None:
    problems = surface.breaks(surface.parse(old), surface.parse(new), "## Unreleased\n", "1.0.0rc1")
    assert [problem.partition(":")[0] for problem in problems] == changes


@pytest.mark.parametrize(
    ("entry", "log", "version", "is_allowed"),
    [
        ("key old", "- `key old`\n## 0.6.0", "1.0.0rc1", True),
        ("key old  provisional", "- `key old`\n## 1.0.0", "1.1.0.dev0", True),
        ("key old  provisional", "## 1.0.0", "1.1.0.dev0", False),
        ("key old", f"{DEPRECATED}## 1.0.0", "2.0.0.dev0", False),
        ("key old", f"## 1.1.0\n{DEPRECATED}## 1.0.0", "1.2.0.dev0", False),
        ("key old", f"## 1.1.0\n{DEPRECATED}## 1.0.0", "2.0.0.dev0", True),
        ("key old", f"## 2.0.0\n## 1.1.0\n{DEPRECATED}## 1.0.0", "2.1.0.dev0", False),
        ("key old", "## 1.1.0\n### Fixed\n- `key old`\n## 1.0.0", "2.0.0.dev0", False),
    ],
)
def test_a_removal_follows_the_stability_rule(
    entry: str, log: str, version: str, *, is_allowed: bool
) -> None:
    assert (surface.breaks(surface.parse(entry), {}, f"## Unreleased\n{log}", version) == []) is is_allowed
