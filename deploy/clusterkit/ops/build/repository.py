"""Fetch a project from a pip-style git URL: ``git+https://server/project@tag#subdirectory=worker``."""

import contextlib
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit
lazy from pathlib import Path

from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime.util.suggest import did_you_mean


class _Location(NamedTuple):
    url: str
    ref: str
    """A branch, tag or commit. Empty for the default branch."""
    folder: str
    """The project's folder in the repository. Empty for the root."""


def _parse(url: str) -> _Location:
    parts = urlsplit(url.removeprefix("git+"))
    path, _, ref = parts.path.partition("@")
    folder = parse_qs(parts.fragment).get("subdirectory", [""])[0]
    return _Location(parts._replace(path=path, fragment="").geturl(), ref, folder)


def commit(url: str) -> str:
    """Resolve a git URL to a commit id. Raise `ReleaseError` if the repository cannot be queried."""
    location = _parse(url)
    ref = location.ref or "HEAD"
    listed = run(["git", "ls-remote", location.url, ref], f"querying {location.url} for {ref}").split()
    return listed[0] if listed else ref  # ls-remote does not list commit ids


def described(folder: Path | None) -> str:
    """Return the commit that ``folder`` has checked out and its subject, or "" unless Git tracks it."""
    git = ["git", "--no-optional-locks", "-c", "log.showSignature=false", "-C", str(folder)]
    with contextlib.suppress(ReleaseError, UnicodeError):
        if folder and run([*git, "ls-files"], "listing the app's files"):
            head = run([*git, "log", "-1", "--format=%h %<(100,trunc)%s"], "reading the app's commit").strip()
            is_changed = run([*git, "status", "--porcelain", "."], "looking for uncommitted changes")
            return f"{head} (with uncommitted changes)" if is_changed else head
    return ""


def fetch(url: str, target: Path) -> Path:
    """Clone a git URL into ``target`` and return the project's folder.

    Raises:
        ReleaseError: the repository, the commit or the folder was not found.
    """
    location = _parse(url)
    # Clone the history, without old file contents, because some projects derive their version from it.
    options = ["--quiet", "--filter=blob:none", "--recurse-submodules"]
    run(["git", "clone", *options, location.url, str(target)], f"fetching {location.url}")
    if location.ref:
        checkout = ["git", "-C", str(target), "checkout", "--quiet", "--recurse-submodules"]
        run([*checkout, location.ref, "--"], f"checking out {location.ref} from {location.url}")
    if (target / location.folder).is_dir():
        return target / location.folder
    folders = [path.name for path in target.iterdir() if path.is_dir() and not path.name.startswith(".")]
    raise ReleaseError(
        f"app_source: {location.url} has no folder {location.folder}",
        next_step=did_you_mean(location.folder, folders, otherwise="Its folders"),
    )
