"""Tests that each module's documentation matches its argument specification."""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any

import pytest
import yaml
from ansible.plugins.loader import fragment_loader
from ansible.utils.plugin_docs import get_docstring

ANSIBLE = Path(__file__).parents[3] / "ansible"
MODULES = sorted(path.stem for path in (ANSIBLE / "library").glob("*.py"))


class _Seen(Exception):  # noqa: N818 - it is a way out, no error
    """Aborts a module and carries its argument specification."""


def specification(name: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    module = importlib.import_module(name)

    def fake_module(argument_spec: dict[str, Any], **_: Any) -> None:
        raise _Seen(argument_spec)

    monkeypatch.setattr(module, "AnsibleModule", fake_module)
    with pytest.raises(_Seen) as seen:
        module.main()
    spec: dict[str, Any] = seen.value.args[0]
    return spec


def documentation(name: str) -> dict[str, Any]:
    """Return a module's documentation as `ansible-doc` reads it, including options from fragments."""
    fragment_loader.add_directory(str(ANSIBLE / "plugins" / "doc_fragments"))
    found: dict[str, Any] = get_docstring(str(ANSIBLE / "library" / f"{name}.py"), fragment_loader)[0]
    return found


def compare(documented: dict[str, Any], taken: dict[str, Any], where: str) -> None:
    assert documented.keys() == taken.keys(), where
    for name, option in taken.items():
        text = documented[name]
        assert text.get("description"), f"{where}.{name}"
        for key in ("type", "elements", "default", "choices"):
            assert text.get(key) == option.get(key), f"{where}.{name}: {key}"
        assert text.get("required", False) == option.get("required", False), f"{where}.{name}: required"
        compare(text.get("suboptions", {}), option.get("options", {}), f"{where}.{name}")


@pytest.mark.parametrize("name", MODULES)
def test_documentation_matches_argument_spec(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    documented = documentation(name)
    assert documented["module"] == name
    compare(documented["options"], specification(name, monkeypatch), name)


@pytest.mark.parametrize("name", MODULES)
def test_the_examples_and_the_result_are_documented(name: str) -> None:
    module = importlib.import_module(name)
    for example in yaml.safe_load(module.EXAMPLES):
        assert set(example) == {"name", name}
        unknown = set(example[name]) - set(documentation(name)["options"])
        assert not unknown
    for value in yaml.safe_load(module.RETURN).values():
        assert {"description", "type", "returned"} <= set(value)


@pytest.mark.parametrize("name", MODULES)
def test_password_options_are_no_log(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for option, described in specification(name, monkeypatch).items():
        if "password" in option:
            assert described.get("no_log") is True
