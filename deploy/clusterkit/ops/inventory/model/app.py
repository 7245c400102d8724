"""Validation and parsing of the settings `app_source` and `dependency_overrides`."""

import re
from pathlib import Path
from typing import Annotated, Any, Literal
from urllib.parse import parse_qs, urlsplit

from pydantic import AfterValidator, BeforeValidator, Field
lazy from packaging.requirements import InvalidRequirement, Requirement

from clusterkit.ops.inventory.strict import Model
from clusterkit.runtime.util.suggest import did_you_mean

_GIT_URL = re.compile(r"git\+(https?|ssh|file)://\S+")
#: Keys that pip accepts in the fragment of a git URL. `egg` is ignored.
_GIT_KEYS = ("subdirectory", "egg")
_SSH_ADDRESS = re.compile(r"(\w+@[\w.-]+):(\S+)")
#: The start of a requirement. A name without a version is a path, so that a mistyped folder name never
#: installs somebody else's package.
_REQUIREMENT = re.compile(r"[A-Za-z0-9][\w.-]*\s*(\[[^\]]*\])?\s*([=!~]=|[<>])")
#: Joins the entries of a list, so that the release history and `--app-source` have a single string.
_SEPARATOR = " + "


def joined(value: Any) -> Any:
    """Convert a list of strings in `app_source` to one string. Return any other value unchanged."""
    if isinstance(value, list) and all(isinstance(entry, str) for entry in value):
        return _SEPARATOR.join(value)
    return value


def locations(source: str) -> list[str]:
    """Return the paths and URLs in the `app_source` value ``source``, without its package requirements."""
    return [entry for entry in source.split(_SEPARATOR) if not _REQUIREMENT.match(entry)]


def version_hint(entries: list[str]) -> str:
    """Return advice to add `==VERSION` if an `app_source` entry looks like a bare package name, else ""."""
    names = [entry for entry in entries if _REQUIREMENT.fullmatch(f"{entry}==") and ".whl" not in entry]
    return f". For a package from the index, add a version: {names[0]}==VERSION" if names else ""


def checked_source(source: str) -> str:
    """Return the value ``source`` of `app_source`, or raise ValueError if its syntax is invalid."""
    for entry in source.split(_SEPARATOR):
        (_requirement if _REQUIREMENT.match(entry) else _location)(entry)
    if len(folders := locations(source)) > 1:
        raise ValueError(
            f"can have only one path, wheel or git URL, but has {', '.join(folders)}{version_hint(folders)}"
        )
    return source


def _requirement(value: str) -> str:
    if re.search(r"https?://[^/\s]*@", value):
        raise ValueError("must not contain credentials. Use a git credential helper or ~/.netrc")
    try:
        Requirement(value)
    except InvalidRequirement:
        raise ValueError(f"invalid requirement {value!r}: use a form such as 'name[extra]>=1.2,<2'") from None
    return value


def _location(value: str) -> str:
    if not value:
        raise ValueError("is empty: specify a path, a wheel file, a git URL or a requirement")
    if value.startswith(("docker:", "oci:", "docker-daemon:")):
        raise ValueError(
            f"{value!r} is a container image, which cannot be installed on hosts. To run the app in its"
            " image, set `external: true` on the worker nodes: docs/howto/external-workers.md"
        )
    if value.startswith("git+") or "://" in value:
        _check_git_url(value)
    elif match := _SSH_ADDRESS.fullmatch(value):
        raise ValueError(f"{value!r} is not a path or URL. Did you mean 'git+ssh://{match[1]}/{match[2]}'?")
    return value


def _check_git_url(value: str) -> None:
    url = urlsplit(value)
    if "http" in url.scheme and "@" in url.netloc:
        raise ValueError(
            "must not contain credentials, because the URL is recorded and copied to hosts."
            " Use a git credential helper or ~/.netrc"
        )
    if not _GIT_URL.fullmatch(value):
        raise ValueError(f"invalid git URL {value!r}: use git+https://server/project@tag (or git+ssh)")
    for key in parse_qs(url.fragment, keep_blank_values=True).keys() - _GIT_KEYS:
        raise ValueError(f"{value!r}: unknown option {key!r} after #. {did_you_mean(key, _GIT_KEYS)}")


AppLocation = Annotated[str, BeforeValidator(joined), AfterValidator(checked_source)]
Requirements = Annotated[tuple[Annotated[str, AfterValidator(_requirement)], ...], Field(strict=False)]


class AppSource(Model):
    """A parsed `app_source` setting."""

    kind: Literal["path", "wheel", "git", "index"]
    """Where the app comes from. `index` means a package index such as PyPI; ``location`` is then empty."""
    location: str
    """Absolute path of a project or a wheel file, or a git URL."""
    extras: str = ""
    """Extras to install, in pip syntax: `[worker,reports]`."""
    requirements: tuple[str, ...] = ()
    """Packages to install from the index (PEP 508)."""


def app_source(source: str, root: Path) -> AppSource:
    """Parse an `app_source` setting. A relative path is resolved against ``root`` and need not exist."""
    requirements = tuple(filter(_REQUIREMENT.match, source.split(_SEPARATOR)))
    if not (folders := locations(source)):
        return AppSource(kind="index", location="", requirements=requirements)
    source = folders[0]
    where, bracket, extras = source.partition("[") if source.endswith("]") else (source, "", "")
    if where.startswith("git+"):
        return AppSource(kind="git", location=where, extras=bracket + extras, requirements=requirements)
    path = (root / Path(where).expanduser()).resolve()
    kind: Literal["wheel", "path"] = "wheel" if path.suffix == ".whl" else "path"
    return AppSource(kind=kind, location=str(path), extras=bracket + extras, requirements=requirements)
