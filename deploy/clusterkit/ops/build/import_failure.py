"""Explain why a release's app cannot be imported, and where the project has a module that is missing."""

import contextlib
import json
import os
import re
from pathlib import Path
from typing import Final
lazy from collections.abc import Iterable, Iterator

from clusterkit.ops.build import dependencies, plain_folder, requirements
from clusterkit.ops.build.private_files import Selection
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime.release import import_error
lazy from clusterkit.ops.inventory.model import Cluster

#: The next step when a release's app cannot be imported, and the import check names none.
_CORRECT_APP: Final = (
    "fix the app, celery_app or app_source and run the command again. If the app needs"
    " environment variables, set them in the inventory: docs/howto/secrets.md"
)
#: The line with which `errors.report` ends an error of the import check.
_NEXT_STEP: Final = re.compile(r"\n[ \t]*next:  (.*)")


def explain(title: str, output: str, cluster: Cluster) -> ReleaseError:
    """Return the error for a failed import check that printed ``output``, with the check's own next step."""
    steps = _NEXT_STEP.findall(output)
    details = import_error.cause_first(_NEXT_STEP.sub("", output))
    next_step = steps[-1] if steps else _CORRECT_APP
    cause = details.strip().partition("\n")[0]
    # `from . import config` has other words for a missing module.
    if cluster.app.kind == "path" and (
        name := re.search(r"cannot import name '(\w+)' from [^']*'([\w.]+)'", cause)
    ):
        path = f"{name[2]}.{name[1]}".replace(".", "/")
        if explained := _ignored_module(path, Path(cluster.app.location), Selection.of(cluster)):
            return ReleaseError(f"{title}\n{explained[0]}\n{details}", next_step=explained[1])
    if missing := re.search(r"No module named '(\w[\w.]*)'", cause):
        if explained := _missing_module(missing[1], cluster):
            return ReleaseError(f"{title}\n{explained[0]}\n{details}", next_step=explained[1])
        next_step = (
            f"add the package that has {missing[1]} to the app's dependencies or to app_source, or correct"
            " celery_app (docs/reference/init.md#dependencies)"
        )
    return ReleaseError(f"{title}\n{details}", next_step=next_step)


def _missing_module(module: str, cluster: Cluster) -> tuple[str, str] | None:
    """Return where the app's project has ``module`` and what to do, or None if the project does not tell."""
    if cluster.app.kind != "path":
        return None
    folder, path = Path(cluster.app.location), module.replace(".", "/")
    if ignored := _ignored_module(path, folder, Selection.of(cluster)):
        return ignored
    for requirement, place, line in _unused_requirements(folder, cluster):
        if package := _provider(module, requirement):
            return f"{package} is in {place}, which the release does not install", (
                f"set `{line}` in the inventory. If only development settings import {module}, select other"
                " settings in `environment` instead"
            )
    return None


def _provider(module: str, requirement: str) -> str:
    """Return the name in ``requirement`` if that package seems to have ``module``, or else ""."""
    # Only an installed package lists its modules, so go by the usual names: django-debug-toolbar, PyYAML.
    names = rf"(django|flask|python|py)?{re.escape(module.replace('_', ''))}(binary|python|py)?"
    package = re.split(r"[^\w.-]", requirement)[0]
    return package if re.fullmatch(names, re.sub(r"[-_.]", "", package), re.IGNORECASE) else ""


def unselected(modules: Iterable[str], folder: Path, cluster: Cluster) -> Iterator[tuple[str, str, str]]:
    """Yield each module that only an unused list of requirements has, with its package and the list."""
    settings, groups = plain_folder.pyproject(folder), dependencies.groups(folder)
    project, poetry = settings.get("project", {}), settings.get("tool", {}).get("poetry", {})
    files = dependencies.files(folder, cluster.dependency_files, optional=True)
    lines = (line for file in files if file.suffix == ".txt" for line in requirements.read(file))
    used = [*project.get("dependencies", ()), *poetry.get("dependencies", ()), *(line.text for line in lines)]
    used += [package for group in cluster.dependency_groups for package in groups.get(group, ())]
    if not used:  # only a build can tell what setup.py requires
        return
    for extra in re.findall(r"[\w.-]+", cluster.app.extras):
        used += project.get("optional-dependencies", {}).get(extra, ())
    unused = list(_unused_requirements(folder, cluster))
    for module in modules:
        places = [(package, place) for text, place, _ in unused if (package := _provider(module, text))]
        if places and not any(_provider(module, text) for text in (*used, *cluster.app.requirements)):
            yield module, *places[0]


def _ignored_module(path: str, folder: Path, selection: Selection) -> tuple[str, str] | None:
    """Return the cause and the cure if git ignores the module ``path``, such as ``settings/config``."""
    private = selection.private(folder)
    root = plain_folder.import_root(folder, path.partition("/")[0])
    for file in (root / f"{path}.py", root / path):
        if file.exists() and not private.isdisjoint((file, *file.parents)):
            name = str(file.relative_to(folder))
            return f"git ignores {name}, so it is not in the release", selection.advice([name])
    return None


def _unused_requirements(folder: Path, cluster: Cluster) -> Iterator[tuple[str, str, str]]:
    """Yield each optional requirement of the project, its place, and the inventory line that installs it."""
    settings, app = plain_folder.pyproject(folder), cluster.app
    for group, packages in dependencies.groups(folder).items():
        line = f"dependency_groups: {json.dumps([*cluster.dependency_groups, group])}"
        if group not in cluster.dependency_groups:
            yield from ((package, f"the dependency group {group}", line) for package in packages)
    location, chosen = os.path.relpath(folder, cluster.root), re.findall(r"[\w.-]+", app.extras)
    location = location if location.startswith(".") else f"./{location}"
    for extra, packages in settings.get("project", {}).get("optional-dependencies", {}).items():
        source = [f"{location}[{','.join([*chosen, extra])}]", *app.requirements]
        for requirement in packages if extra not in chosen else ():
            yield requirement, f"the extra {extra} of pyproject.toml", f"app_source: {json.dumps(source)}"
    for file in sorted([*folder.glob("*requirements*.txt"), *folder.glob("requirements/*.txt")]):
        lines = []
        with contextlib.suppress(ReleaseError):  # the release does not depend on this file
            lines = requirements.read(file)
        # Without URLs, which may have passwords.
        for listed in (
            each for each in lines if each.requirement and not (each.location or each.is_constraint)
        ):
            source = [location + app.extras, *app.requirements, listed.text]
            if listed.text not in app.requirements:
                yield listed.text, os.path.relpath(listed.file, folder), f"app_source: {json.dumps(source)}"
