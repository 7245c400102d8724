"""The layout of the runtime. import-linter checks the order of its rooms."""

from __future__ import annotations

import ast
import re
import tomllib
from pathlib import Path

KIT = Path(__file__).parents[3] / "deploy" / "clusterkit"
RUNTIME = KIT / "runtime"


def test_the_wheel_lists_every_package() -> None:
    listed = tomllib.loads((RUNTIME / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    folders = (path.parent.relative_to(KIT.parent) for path in RUNTIME.rglob("__init__.py"))
    assert set(listed) == {".".join(folder.parts) for folder in folders if "build" not in folder.parts}


def test_the_command_imports_no_private_name_from_the_runtime() -> None:
    statements = [
        (path.relative_to(KIT).as_posix(), ast.unparse(node))
        for package in ("entry", "extras", "ops")
        for path in (KIT / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Import | ast.ImportFrom) and "clusterkit.runtime" in ast.unparse(node)
    ]
    assert statements
    assert [(path, text) for path, text in statements if re.search(r"(?<! as)[ .]_[^_]", text)] == []
