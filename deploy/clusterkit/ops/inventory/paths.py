"""Resolve the paths in an inventory, which are relative to the inventory directory or to the project root.

Relative paths are rewritten to start at the project root, so that a saved path is valid in every git clone.
"""

import os
from pathlib import Path
from typing import Any, Final

from clusterkit.ops.inventory.model.app import app_source, joined, locations
from clusterkit.ops.inventory.model.settings import is_apt_source

#: A folder with one of these files is a Python project.
PROJECT_FILES: Final = ("pyproject.toml", "setup.py", "requirements.txt", "Pipfile")


def rebase(raw: dict[str, Any], inventory: Path, root: Path) -> None:
    """Rewrite the paths in `app_source` and `rabbitmq_packages` to be relative to the project ``root``.

    ``raw`` holds the unvalidated settings, and is changed in place. Invalid values are left unchanged.
    """
    source = joined(raw.get("app_source"))
    folders = locations(source) if isinstance(source, str) else []
    if len(folders) == 1 and folders[0] and ":" not in folders[0]:
        parsed = app_source(source, root)
        written = folders[0].removesuffix(parsed.extras)
        if (path := _from_root(written, inventory, root, PROJECT_FILES)) != written:
            raw["app_source"] = [*parsed.requirements, path + parsed.extras]
    packages = raw.get("rabbitmq_packages")
    if packages and isinstance(packages, str) and not is_apt_source(packages):
        raw["rabbitmq_packages"] = _from_root(packages, inventory, root, ("*.deb",))


def _from_root(written: str, inventory: Path, root: Path, contents: tuple[str, ...]) -> str:
    """Return the user's path ``written``, expressed relative to the project ``root``.

    The user may have meant ``inventory / written`` or ``root / written``. If both exist, prefer the folder
    with a file that matches a glob pattern in ``contents``.
    """
    near, far = ((base / Path(written).expanduser()).resolve() for base in (inventory, root))
    if near in {far, inventory} or not near.exists():
        return written
    best = max(
        near, far, key=lambda place: (any(any(place.glob(content)) for content in contents), place.exists())
    )
    return written if best == far else os.path.relpath(near, root)
