"""Find the dependency groups, extras and requirements files that a worker's image installs."""

import argparse
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from packaging.utils import canonicalize_name

from clusterkit.ops.build import dependencies, plain_folder
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.env_files import UNKNOWN
lazy from clusterkit.ops.init.translate import Translation

FOR_DEVELOPERS: Final = re.compile(
    r"(?<![a-z])(dev|devel|develop|local|test|lint|doc|debug|typ)(s|es|ing|ment)?\b"
)
_INSTALLER: Final = re.compile(r"\b(uv|poetry|pipenv|pip)[\d.]* (?:-\S+ )*(?:sync|install|export|wheel)\b")
_PARSER: Final = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
for _flags in (
    ("--groups", "--group", "--with", "--categories"),
    ("--only", "--only-group"),
    ("--without", "--no-group"),
    ("--extras", "--extra", "-E"),
    ("--no-extra",),
    ("--requirement", "-r"),
):
    _PARSER.add_argument(*_flags, action="append", default=[], nargs="?", const="")


def add(result: Translation, folder: Path) -> None:
    """Add what the image of ``result``'s worker installs, besides the main dependencies in ``folder``."""
    if not result.worker:
        return
    place = result.worker.image_place
    defined = dependencies.groups(folder)
    keys: dict[str, list[str]] = {"dependency_groups": [], "dependency_files": [], "app_source": []}
    for words in result.worker.image.runs:
        if not (installer := _INSTALLER.search(" ".join(words))):
            continue
        if words[0] in {"then", "else"} or any(UNKNOWN in word for word in words):
            result.omitted.append(f"{place}: what `{installer[0]}` installs, which depends on a variable")
            continue
        options = _PARSER.parse_known_args(words)[0]
        only = _names(options.only)
        groups = only or [*_default_groups(installer[0], words, folder), *_names(options.groups)]
        without = [*_names(options.without), *(["dev"] if "--no-dev" in words else [])]
        keys["dependency_groups"] += [name for name in groups if name in defined and name not in without]
        files = (Path(name) for name in options.requirement if Path(name).is_relative_to(folder))
        keys["dependency_files"] += [os.path.relpath(file, folder) for file in files]
        keys["app_source"] += _extras(options, words, folder)
    with suppress(ReleaseError):  # the default, or else an export of the lock file, which is the default
        defaults = {file.name for file in dependencies.files(folder)}
        if {*keys["dependency_files"]} == {"requirements.txt"} and defaults - {"pyproject.toml"}:
            del keys["dependency_files"]
    for key, names in keys.items():
        wanted = [name for name in names if not (result.is_borrowed and FOR_DEVELOPERS.search(name))]
        if wanted:
            result.dependencies[key] = list(dict.fromkeys(wanted))
            what = "the extras " if key == "app_source" else ""
            result.taken.append(f"{place}: `{key}` gets {what}{', '.join(result.dependencies[key])}")
        if unwanted := sorted(set(names) - set(wanted)):
            result.omitted.append(
                f"{place}: `{key}` does not get {', '.join(unwanted)}, which may be meant for development"
            )


def _names(values: list[str]) -> list[str]:
    return re.findall(r"[\w.-]+", " ".join(values))


def _extras(options: argparse.Namespace, words: list[str], folder: Path) -> list[str]:
    """Return the extras of the project ``folder`` that the command ``words`` installs."""
    settings = plain_folder.pyproject(folder)
    defined = [*settings.get("project", {}).get("optional-dependencies", ())]
    defined += settings.get("tool", {}).get("poetry", {}).get("extras", ())
    chosen = defined if "--all-extras" in words else _names(options.extras)
    # An option may name an extra of another member of a workspace.
    own = {*map(canonicalize_name, defined)}.difference(map(canonicalize_name, options.no_extra))
    in_brackets = _names(re.findall(r" \./?\[(.+?)\]", " ".join(words)))
    return [name for name in chosen if canonicalize_name(name) in own] + in_brackets


def _default_groups(command: str, words: list[str], folder: Path) -> list[str]:
    """Return the groups that ``command``, such as `uv sync`, installs without being given their names."""
    tools = plain_folder.pyproject(folder).get("tool", {})
    defined = list(dependencies.groups(folder))
    defaults = tools.get("uv", {}).get("default-groups", ["dev"]) if command.startswith("uv") else []
    if "--all-groups" in words:
        return defined
    if "--no-default-groups" in words or "--only-root" in words:
        return []
    if command.startswith("poetry") and not command.endswith("export"):
        groups = tools.get("poetry", {}).get("group", {})
        return [name for name in defined if not groups.get(name, {}).get("optional")]
    return defined if defaults == "all" else [*defaults, *(["dev"] if "--dev" in words else [])]
