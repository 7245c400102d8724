"""Find where a project has a module that its release lacks, and the line that adds the module."""

from __future__ import annotations

import contextlib
import json
import os
import re
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.inventory.model import Cluster


def explain(module: str, cluster: Cluster) -> tuple[str, str] | None:
    """Return where the app's project has ``module`` and what to do, or None if the project does not tell."""
    if cluster.app.kind != "path":
        return None
    folder, path = Path(cluster.app.location), module.replace(".", "/")
    for name in (f"{path}.py", f"{path}/", f"src/{path}.py", f"src/{path}/"):
        if any(folder.glob(f"{name}*.py" if name.endswith("/") else name)):
            settings = _toml(folder / "pyproject.toml")
            cure = f"add {name} to the app's wheel"
            # A plain folder cannot take its dependencies from a setup.py.
            if "dependencies" in settings.get("project", {}) or (folder / "requirements.txt").exists():
                cure += (
                    ", or deploy the whole folder with `package = false` under [tool.uv] in pyproject.toml"
                )
            return (
                f"{name} is in the project, but not in the release",
                f"{cure}. Git must not ignore it (docs/howto/bring-your-own-app.md)",
            )
    # Only an installed package lists its modules, so go by the usual names: django-debug-toolbar, PyYAML.
    names = rf"(django|flask|python|py)?{re.escape(module.replace('_', ''))}(binary|python|py)?"
    for requirement, place, line in _unused_requirements(folder, cluster):
        package = re.split(r"[^\w.-]", requirement)[0]
        if re.fullmatch(names, re.sub(r"[-_.]", "", package), re.IGNORECASE):
            return f"{package} is in {place}, which the release does not install", (
                f"set `{line}` in the inventory. If only development settings import {module}, select other"
                " settings in `environment` instead"
            )
    return None


def _unused_requirements(folder: Path, cluster: Cluster) -> Iterator[tuple[str, str, str]]:
    """Yield each optional requirement of the project, its place, and the inventory line that installs it."""
    settings, app = _toml(folder / "pyproject.toml"), cluster.app
    poetry_groups = settings.get("tool", {}).get("poetry", {}).get("group", {})
    groups = {name: group.get("dependencies", ()) for name, group in poetry_groups.items()}
    for group, requirements in (groups | settings.get("dependency-groups", {})).items():
        line = f"dependency_groups: {json.dumps([*cluster.dependency_groups, group])}"
        if group not in cluster.dependency_groups:
            # Other entries include another group, which has its own turn.
            named = (requirement for requirement in requirements if isinstance(requirement, str))
            yield from ((requirement, f"the group {group} of pyproject.toml", line) for requirement in named)
    location, chosen = os.path.relpath(folder, cluster.root), re.findall(r"[\w.-]+", app.extras)
    location = location if location.startswith(".") else f"./{location}"
    for extra, requirements in settings.get("project", {}).get("optional-dependencies", {}).items():
        source = [f"{location}[{','.join([*chosen, extra])}]", *app.requirements]
        for requirement in requirements if extra not in chosen else ():
            yield requirement, f"the extra {extra} of pyproject.toml", f"app_source: {json.dumps(source)}"
    for file in sorted([*folder.glob("*requirements*.txt"), *folder.glob("requirements/*.txt")]):
        # Without URLs, which may have passwords.
        for requirement in re.findall(
            r"(?m)^(\w[\w.\[\],<>=!~*-]*)\s*(?:[#\\]|$)", file.read_text("latin-1")
        ):
            source = [location + app.extras, *app.requirements, requirement]
            if requirement not in app.requirements:
                yield requirement, str(file.relative_to(folder)), f"app_source: {json.dumps(source)}"


def _toml(path: Path) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError):
        return tomllib.loads(path.read_text(encoding="utf-8"))
    return {}
