"""The names that apps import, and the advice that errors give on a machine without a checkout."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import clusterkit.runtime
from clusterkit.runtime import errors
from tests.tools.surface import MODULES

ROOT = Path(__file__).parents[3]


def test_imports_in_the_documentation_work() -> None:
    text = "\n".join(page.read_text() for page in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")])
    statements = set(re.findall(r"from clusterkit\.runtime[\w.]* import \w+(?:, \w+)*", text))
    assert statements
    for statement in statements:
        exec(statement, {})  # noqa: S102


@pytest.mark.parametrize("name", MODULES)
def test_every_exported_name_exists_and_has_a_docstring(name: str) -> None:
    module = importlib.import_module(f"clusterkit.runtime{name}")
    assert all(getattr(module, export).__doc__ for export in module.__all__)


def test_the_package_exports_every_error() -> None:
    defined = {name for name, value in vars(errors).items() if isinstance(value, type) and "Error" in name}
    assert defined - {"EncodeError", "OperationalError"} == {*errors.__all__} <= {*clusterkit.runtime.__all__}


@pytest.mark.parametrize("name", MODULES)
def test_the_package_exports_the_errors_of_every_public_module(name: str) -> None:
    exports = importlib.import_module(f"clusterkit.runtime{name}").__all__
    assert {export for export in exports if export.endswith("Error")} <= {*clusterkit.runtime.__all__}


def test_importing_the_package_does_not_import_celery() -> None:
    code = (
        "import sys, clusterkit.runtime; sys.exit(any(name in sys.modules for name in ('celery', 'kombu')))"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_errors_say_where_the_command_runs_if_it_is_not_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    advice = "run clusterkit failed list"
    assert errors.RefusedError("refused", next_step=advice).next_step == advice
    monkeypatch.setattr(errors, "IN_CHECKOUT", False)
    error = errors.RefusedError("refused", next_step=advice)
    assert error.next_step == f"{advice} (an operator runs clusterkit on the control machine)"
    assert error.__notes__ == [f"next: {error.next_step}"]
    assert errors.RefusedError("refused", next_step="make it smaller").next_step == "make it smaller"
