"""Validation and parsing of the `app_source` setting."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Literal
from urllib.parse import parse_qs, urlsplit

from pydantic import AfterValidator

from clusterkit.ops.inventory.strict import Model
from clusterkit.runtime._util.suggest import did_you_mean

_GIT_URL = re.compile(r"git\+(https?|ssh|file)://\S+")
#: Keys that pip accepts in the fragment of a git URL. `egg` is ignored.
_GIT_KEYS = ("subdirectory", "egg")
_SSH_ADDRESS = re.compile(r"(\w+@[\w.-]+):(\S+)")


def _app_source(value: str) -> str:
    if not value:
        raise ValueError("is empty: specify a path, a wheel file or a git URL")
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
        raise ValueError(f"{value!r}: unknown {key!r} after #. {did_you_mean(key, _GIT_KEYS)}")


AppLocation = Annotated[str, AfterValidator(_app_source)]


class AppSource(Model):
    """A parsed `app_source` setting."""

    kind: Literal["path", "wheel", "git"]
    """Type of ``location``."""
    location: str
    """Absolute path of a project or a wheel file, or a git URL."""
    extras: str = ""
    """Extras to install, in pip syntax: `[worker,reports]`."""


def app_source(source: str, root: Path) -> AppSource:
    """Parse an `app_source` setting. A relative path is resolved against ``root`` and need not exist."""
    where, bracket, extras = source.partition("[") if source.endswith("]") else (source, "", "")
    if where.startswith("git+"):
        return AppSource(kind="git", location=where, extras=bracket + extras)
    path = (root / Path(where).expanduser()).resolve()
    kind: Literal["wheel", "path"] = "wheel" if path.suffix == ".whl" else "path"
    return AppSource(kind=kind, location=str(path), extras=bracket + extras)
