"""Add the runtime library, playbooks, Compose files, pins and documentation to the wheel and the sdist.

The wheel has them below `clusterkit/_kit/`, in the repository's layout, which no setting of setuptools can
express. `clusterkit.ops.common.resources` finds them at run time. The extras come from the
pins. All other settings are in pyproject.toml.
"""

import shutil
import tempfile
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

ROOT = Path(__file__).resolve().parent
FOLDERS = ("ansible", "compose", "deploy/clusterkit/runtime", "docs", "requirements")
#: Inventories are listed by file, because their directories may also hold secrets.
FILES = (
    "deploy/clusters/compare/hosts.yml",
    "deploy/clusters/compare/group_vars/all.yml",
    "deploy/clusters/compose/hosts.yml",
    "deploy/clusters/compose/group_vars/all.yml",
)
LEFTOVERS = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "dist")


def copy_kit(target: Path) -> None:
    """Copy the kit's files to ``target``. Symbolic links become files, because a wheel cannot hold links."""
    for name in FOLDERS:
        # An sdist may already have hard links to some of the originals.
        shutil.rmtree(target / name, ignore_errors=True)
        shutil.copytree(ROOT / name, target / name, ignore=LEFTOVERS)
    for name in FILES:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).unlink(missing_ok=True)
        shutil.copy(ROOT / name, target / name)


def extras() -> dict[str, list[str]]:
    """Return the extras. An installation from a Git URL has no constraints file, so `pinned` replaces one."""
    lines = (ROOT / "requirements" / "control.txt").read_text("ascii").splitlines()
    pins = [line.rstrip(" \\") for line in lines if "==" in line]
    compare = [pin for pin in pins if pin.startswith(("ppft==", "psutil=="))]
    example = [pin for pin in pins if pin.startswith("pillow==")]
    return {"compare": compare, "pinned": [pin for pin in pins if pin not in {*compare, *example}]}


class BuildPy(build_py):
    """Adds the kit's files to a wheel."""

    def run(self) -> None:
        """Copy the files, except for an editable install, which reads them from the checkout."""
        super().run()
        if not self.editable_mode:
            copy_kit(Path(self.build_lib, "clusterkit", "_kit"))
            # site-packages/clusterkit/runtime belongs to celery-clusterkit-runtime (docs/architecture.md).
            Path(self.build_lib, "celery_clusterkit.pth").write_text("clusterkit/_kit/deploy\n", "ascii")


class Sdist(sdist):
    """Adds the kit's files to an sdist."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        """Fill the directory that becomes the archive."""
        super().make_release_tree(base_dir, files)
        copy_kit(Path(base_dir))


# setuptools never cleans its default directory, build/, so deleted files would reappear in later wheels.
with tempfile.TemporaryDirectory() as build:
    setup(
        cmdclass={"build_py": BuildPy, "sdist": Sdist},
        extras_require=extras(),
        options={"build": {"build_base": build}},
    )
