"""Fetches a project from git: ``git+https://server/project@tag#subdirectory=worker``, as pip has it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qs, urlsplit

from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime._util.suggest import did_you_mean

if TYPE_CHECKING:
    from pathlib import Path


class _Location(NamedTuple):
    url: str
    ref: str
    """A branch, a tag or a commit; empty for the newest."""
    folder: str
    """Where in the repository the project is; empty for its top."""


def _location(written: str) -> _Location:
    parts = urlsplit(written.removeprefix("git+"))
    path, _, ref = parts.path.partition("@")
    folder = parse_qs(parts.fragment).get("subdirectory", [""])[0]
    return _Location(parts._replace(path=path, fragment="").geturl(), ref, folder)


def commit(written: str) -> str:
    """Return the id of the commit that a git URL names.

    Raises:
        ReleaseError: git cannot ask for it.
    """
    where = _location(written)
    ref = where.ref or "HEAD"
    listed = run(["git", "ls-remote", where.url, ref], f"asking {where.url} for {ref}").split()
    return listed[0] if listed else ref  # a commit's id is not listed: it stands for itself


def fetch(written: str, target: Path) -> Path:
    """Fetch what a git URL names into ``target``, and return the folder of the project in it.

    Raises:
        ReleaseError: the repository, the commit or the folder cannot be had.
    """
    where = _location(written)
    # With its history but not all old files: some projects take their version from there.
    options = ["--quiet", "--filter=blob:none", "--recurse-submodules"]
    run(["git", "clone", *options, where.url, str(target)], f"fetching {where.url}")
    if where.ref:
        checkout = ["git", "-C", str(target), "checkout", "--quiet", "--recurse-submodules"]
        run([*checkout, where.ref, "--"], f"looking for {where.ref} in {where.url}")
    if (target / where.folder).is_dir():
        return target / where.folder
    there = [path.name for path in target.iterdir() if path.is_dir() and not path.name.startswith(".")]
    raise ReleaseError(
        f"app_source: {where.url} has no folder {where.folder}",
        next_step=did_you_mean(where.folder, there, otherwise="Its folders"),
    )
