"""Describe a Git working tree, so that another clone can tell whether it includes that version.

A commit id alone cannot: the deployed files may be uncommitted, and a squash merge or a rebase replaces the
commits of a branch. So a version is a commit of the default branch plus the files that differ from it.
"""

import shutil
import subprocess
from typing import Annotated, Final
lazy from collections.abc import Callable
lazy from pathlib import Path

from pydantic import Field

from clusterkit.ops.inventory.strict import Model

#: The first of these that exists counts as the default branch, whose commits are never rewritten.
_DEFAULT_BRANCHES: Final = ("origin/HEAD", "origin/main", "origin/master", "HEAD")
_Commit = Annotated[str, Field(pattern=r"^[0-9a-f]{40,64}$")]


class Revision(Model):
    """A version of some files of a Git repository."""

    head: _Commit
    """The commit that was checked out."""
    base: _Commit
    """The newest commit that ``head`` shares with the default branch."""
    files: dict[str, str]
    """Path -> blob id of each file that differs from ``base``. A deleted file has an empty id."""


class Repository:
    """The Git repository that has ``folder``. ``top`` is None without Git, or if Git ignores the folder."""

    def __init__(self, folder: Path) -> None:
        self._program = shutil.which("git")
        self._folder: Path | None = folder
        output = self._git("rev-parse", "--show-cdup", "HEAD")
        up, _, self._head = (output or "").removesuffix("\n").partition("\n")
        has_files = output and self._git("ls-files", "--cached", "--others", "--exclude-standard", "--", ".")
        self.top = self._folder = (folder / up).resolve() if has_files else None

    def revision(self, counts: Callable[[Path], bool], *, untracked: bool) -> Revision | None:
        """Return the working tree's version of the files for which ``counts`` is true, or None without Git.

        ``untracked`` includes the files that were never added to Git, unless Git ignores them.
        """
        top = self.top
        base = top and next(
            filter(None, (self._git("merge-base", "HEAD", branch) for branch in _DEFAULT_BRANCHES))
        )
        if not (top and base):
            return None
        names = self._names("diff", "--name-only", "--no-renames", base.strip())
        names += self._names("ls-files", "--others", "--exclude-standard") if untracked else []
        files = self._blobs([name for name in names if counts(top / name)])
        return Revision(head=self._head, base=base.strip(), files=files)

    def contains(self, revision: Revision) -> bool:
        """Return whether the commit that is checked out descends from the base of ``revision``."""
        return self._git("merge-base", "--is-ancestor", revision.base, "HEAD") is not None

    def missing_files(self, revision: Revision) -> list[str]:
        """Return the files of ``revision`` whose content neither the working tree nor a later commit has."""
        if not revision.files:
            return []
        options = ("--raw", "--no-abbrev", "--no-renames", "-m", "--root", "--format=")
        words = self._names("log", *options, f"{revision.base}..HEAD")
        # Each file is `:mode mode old new status` followed by its path. A deleted file's id is all zeros.
        ids = (word.split()[3] for word in words[::2])
        seen = {(name, blob if blob.strip("0") else "") for blob, name in zip(ids, words[1::2], strict=True)}
        # The revision came from the hosts, so its paths are only compared, never opened.
        local = self._names("diff", "--name-only", "--no-renames", revision.base)
        local += self._names("ls-files", "--others", "--exclude-standard")
        seen.update(self._blobs([name for name in local if name in revision.files]).items())
        return sorted(name for name, file in revision.files.items() if (name, file) not in seen)

    @property
    def is_shallow(self) -> bool:
        """Whether the clone lacks older commits, as a CI job's checkout does by default."""
        return self._git("rev-parse", "--is-shallow-repository") == "true\n"

    def _blobs(self, names: list[str]) -> dict[str, str]:
        """Return name -> blob id, or "" for a deleted file. Leave out links and submodules."""
        paths = {name: self.top / name for name in names if self.top and name.isprintable()}
        paths = {name: path for name, path in paths.items() if not (path.is_symlink() or path.is_dir())}
        present = [name for name, path in paths.items() if path.exists()]
        ids = self._git("hash-object", "--stdin-paths", text="\n".join(present)) if present else ""
        return dict.fromkeys(paths, "") | dict(zip(present, (ids or "").split(), strict=False))

    def _names(self, command: str, *arguments: str) -> list[str]:
        return [word for word in (self._git(command, "-z", *arguments) or "").split("\0") if word]

    def _git(self, *arguments: str, text: str = "") -> str | None:
        """Return the output of a Git command, or None if it fails."""
        if not (self._program and self._folder and self._folder.is_dir()):
            return None
        done = subprocess.run(
            [self._program, "--no-optional-locks", "-c", "log.showSignature=false", *arguments],
            cwd=self._folder,
            input=text,
            capture_output=True,
            encoding="utf-8",
            errors="surrogateescape",
            check=False,
        )
        return None if done.returncode else done.stdout
