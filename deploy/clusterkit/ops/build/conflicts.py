"""Explain why the app's dependencies cannot be resolved, with every conflict and a fix for each kind."""

import os
import re
from typing import Any, Final
lazy from collections.abc import Callable, Iterator, Mapping
lazy from pathlib import Path

from packaging.utils import canonicalize_name

from clusterkit.ops.build.tools import BACKEND_FAILURE, COMPILER_ADVICE, ToolError, cause_of
from clusterkit.ops.build.wheels import Target, best_file, index_files, name_of
from clusterkit.ops.common.errors import ReleaseError
lazy from clusterkit.ops.build.app_inputs import App

_MAX_CONFLICTS: Final = 10
#: The number of lines to show from each end of a long explanation.
_END_LINES: Final = 6
_NAME: Final = r"([A-Za-z0-9][\w.-]*)(?:\[[\w,.-]+\])?(?:\{[^}]*\})?"
#: A package with a version specifier in a uv message: `redis==4`, `celery>=5.4,<5.5`.
_PACKAGE: Final = re.compile(rf"{_NAME}[=<>!~]=?\d")
#: A package that is a link in uv's chain of reasons, not its end: `shop==1 depends on redis<5`.
_DEPENDENT: Final = re.compile(rf"(?<!\S){_NAME}\S* depends? on (?!Python)")
_NEWER_PYTHON: Final = re.compile(r"(?:does not satisfy|requires?) Python ?([>~=][\d.=]*\d)")
_NEEDS_PYTHON: Final = re.compile(rf"(?<!\S){_NAME}\S* (?:depends? on|requires?) Python")
_OTHER_PYTHON: Final = re.compile(rf"(?<!\S){_NAME}\S* ha(?:s|ve) no wheels with a matching Python")
_INVALID: Final = re.compile(rf"(?<!\S){_NAME}\S* ha(?:s|ve) invalid metadata")
_MISSING: Final = re.compile(
    rf"{_NAME} was not found in|there (?:is no version|are no versions) of {_NAME}"
    rf"|Because only {_NAME}(?![\w.-])\S* is available and (?:you require|\S+ depends on) \3[=<>!~\[]"
)
#: A requirement in a TOML list or Poetry's dependency table.
_REQUIREMENT: Final = re.compile(r"""(?:^|["'])\s*([A-Za-z0-9][\w.-]*)(?:\[[^\]]*\])?["'\s]*[=<>!~(]""")


def is_conflict(error: ToolError) -> bool:
    """Return whether uv failed because no set of versions satisfies the requirements."""
    return "No solution found" in error.output


def explain(
    error: ToolError, without: Callable[[tuple[str, ...]], Mapping[str, Any]], target: Target, app: App
) -> ReleaseError:
    """Convert uv's failure ``error`` into an error that lists the dependency conflicts and their fixes.

    uv reports only the first conflict, so the callback ``without(names)`` is used to find the others. It must
    rerun uv without the packages ``names``, and return the others' ``pylock.toml`` tables by name, or raise
    `ToolError` if uv fails again.
    """
    if not is_conflict(error):
        compiling = BACKEND_FAILURE in error.output
        return ReleaseError(str(error), next_step=COMPILER_ADVICE) if compiling else error
    problems: list[str] = []
    fixes = []
    ignored: set[str] = set()
    mentioned: set[str] = set()
    offers: Mapping[str, Any] = {}
    while is_conflict(error) and len(problems) < _MAX_CONFLICTS:
        text = " ".join(error.output.partition("hint:")[0].split())
        names, title, fix = _diagnose(text, target, app)
        if problems and names <= ignored:
            break
        problems.append("\n    ".join([f"  {title}:", *_reasons(error.output)]))
        fixes.append(fix)
        ignored |= names
        mentioned |= names | set(_PACKAGE.findall(text))
        try:
            offers = without(tuple(sorted(ignored)))
            break
        except ToolError as following:
            error = following
    if unbuilt := re.search(r"Failed to build `([\w.-]+)", error.output):
        problems.append(f"  {unbuilt[1]} has no wheel, and its build failed:\n    {cause_of(error.output)}")
        fixes.append(COMPILER_ADVICE)
    files = {name: best_file(index_files(package), target) for name, package in offers.items()}
    if sources := [name for name, file in files.items() if file and not file.is_wheel]:
        problems.append(f"  these packages have no wheel, and may need a compiler: {', '.join(sources)}")
    if name_of(app.wheel) in ignored:
        mentioned |= {"requires-python", "python"}  # the latter is Poetry's
    places = ", ".join(_requirement_lines(app, app.folder, mentioned)) if app.folder else ""
    return ReleaseError(
        "\n".join([f"the app's dependencies cannot be resolved for Python {target.python}:", *problems]),
        next_step="; ".join([*dict.fromkeys(fixes), *([f"see {places}"] if places else [])]),
    )


def _diagnose(text: str, target: Target, app: App) -> tuple[set[str], str, str]:
    """Diagnose uv's error ``text``. Return the packages that cause the conflict, a title and a fix."""
    names = set(_PACKAGE.findall(text)) - set(_DEPENDENT.findall(text)) - {"Python"}
    # For a requirement with extras, uv omits the step that names the package.
    if (newer := _NEWER_PYTHON.search(text)) and (needing := _NEEDS_PYTHON.findall(text) or sorted(names)):
        name, needed = needing[0], newer[1]
        version = ".".join(needed.lstrip(">~=").split(".")[:2])
        title = f"{'the app' if name == name_of(app.wheel) else name} needs Python {needed}"
        return {name}, title, f'set `python: "{version}"` in the inventory'
    if other := _OTHER_PYTHON.search(text):
        title = f"{other[1]} is not available for Python {target.python}"
        return {other[1]}, title, f"set python in the inventory to a version that {other[1]} supports"
    if invalid := _INVALID.search(text):
        name = invalid[1]
        return {name}, f"that version of {name} cannot be installed", f"require a newer version of {name}"
    if missing := _MISSING.search(text):
        name = next(filter(None, missing.groups()))
        title = f"{name if missing[1] else f'the required version of {name}'} is not in the package index"
        return {name}, title, "check the name and the version, or set UV_INDEX for a private package"
    return (
        names,
        f"no version of {', '.join(sorted(names)) or 'a package'} satisfies all requirements",
        "change the conflicting requirements, or replace them with dependency_overrides in the inventory",
    )


def _reasons(output: str) -> list[str]:
    """Return the lines of uv's explanation, without hints about options that the user cannot pass."""
    lines = [line.strip() for line in output.split("cause:", 1)[-1].splitlines()]
    lines = [line for line in lines if line and not (line.startswith("hint:") and "`--" in line)]
    return lines if len(lines) <= 2 * _END_LINES else [*lines[:_END_LINES], "...", *lines[-_END_LINES:]]


def _requirement_lines(app: App, folder: Path, names: set[str]) -> Iterator[str]:
    for line in (line for lines in app.lines.values() for line in lines):
        wanted = line.requirement
        if wanted and wanted.specifier and canonicalize_name(wanted.name) in names:
            place = line.file.rpartition("/")[2] if "://" in line.file else os.path.relpath(line.file, folder)
            yield f"{place}:{line.number}: {line.text}"
    for path in folder.glob("pyproject.toml"):
        for number, text in enumerate(path.read_text("utf-8-sig").splitlines(), 1):
            if names.intersection(map(canonicalize_name, _REQUIREMENT.findall(text))):
                yield f"{path.name}:{number}: {text.strip()}"
