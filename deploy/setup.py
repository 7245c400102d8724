"""Add the repository's playbooks, Compose files, pins and documentation to the wheel and the sdist.

setuptools has no setting for files outside the project's directory. `clusterkit.ops.common.resources` finds
the files at run time. All other settings are in pyproject.toml.
"""

import shutil
import tempfile
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

HERE = Path(__file__).resolve().parent
#: An sdist has its own copy of the files.
SOURCE = HERE / "_kit" if (HERE / "_kit").is_dir() else HERE.parent
FOLDERS = ("ansible", "compose", "docs", "requirements")
#: Inventories are listed by file, because their directories may also hold secrets.
FILES = (
    "LICENSE",
    "deploy/clusters/compare/hosts.yml",
    "deploy/clusters/compare/group_vars/all.yml",
    "deploy/clusters/compose/hosts.yml",
    "deploy/clusters/compose/group_vars/all.yml",
)


def copy_kit(target: Path) -> None:
    """Copy the kit's files to ``target``. Symbolic links become files, because a wheel cannot hold links."""
    for name in FOLDERS:
        shutil.copytree(SOURCE / name, target / name, ignore=shutil.ignore_patterns(".*", "__pycache__"))
    for name in FILES:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(SOURCE / name, target / name)


class BuildPy(build_py):
    """Adds the kit's files to a wheel."""

    def run(self) -> None:
        """Copy the files, except for an editable install, which reads them from the checkout."""
        super().run()
        if not self.editable_mode:
            copy_kit(Path(self.build_lib, "clusterkit", "_kit"))


class Sdist(sdist):
    """Adds the kit's files to an sdist."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        """Fill the directory that becomes the archive."""
        super().make_release_tree(base_dir, files)
        copy_kit(Path(base_dir, "_kit"))


# setuptools never cleans its default directory, build/, so deleted files would reappear in later wheels.
with tempfile.TemporaryDirectory() as build:
    setup(cmdclass={"build_py": BuildPy, "sdist": Sdist}, options={"build": {"build_base": build}})
