"""Find the project root: the folder with the inventories (`deploy/clusters/`) and the state (`.cluster/`)."""

import os
from pathlib import Path
from shlex import quote
from typing import Final

from clusterkit.ops.common import resources
from clusterkit.runtime.errors import BadInputError

#: The folder of the inventories, relative to the project root.
CLUSTERS: Final = Path("deploy", "clusters")
#: The settings that `clusterkit init` writes for all of a project's clusters.
SHARED_SETTINGS: Final = CLUSTERS / "shared.yml"
#: The file that `submit` looks for in an inventory, before it imports the models.
VAULT_FILE: Final = "vault.yml"


def find() -> Path:
    """Return the closest folder with `deploy/clusters/`, from the working directory upwards.

    The search ends at the top of a git repository. Without a match, return clusterkit's own checkout if the
    command runs from one, else the working directory.
    """
    start = Path.cwd()
    for folder in (start, *start.parents):
        # An inventory runs commands, so ignore one that a stranger has put in a parent such as /tmp.
        owner = _owner(folder / CLUSTERS)
        if owner is not None and (folder == start or owner in {0, os.geteuid(), _owner(start)}):
            return folder
        if _owner(folder / ".git") is not None:
            break
    return start if resources.INSTALLED else resources.KIT


def _owner(path: Path) -> int | None:
    try:
        return path.lstat().st_uid
    except OSError:
        return None


def is_kit(root: Path) -> bool:
    """Return whether ``root`` is a checkout of clusterkit itself."""
    return (root / "deploy" / "clusterkit" / "ops").is_dir()


def check_owns(root: Path, cluster: str) -> None:
    """Raise `BadInputError` if ``cluster`` is the path of an inventory in a project other than ``root``.

    Each project keeps the state of its clusters in its own `.cluster/` folder, so a command run in ``root``
    would not find that state. Nothing is checked if ``root`` is clusterkit's own repository.
    """
    inventory = Path(cluster).expanduser().resolve()
    other = inventory.parent.parent.parent
    is_own = other == resources.KIT or (root / CLUSTERS / inventory.name).resolve() == inventory
    if other / CLUSTERS == inventory.parent and not is_own and not is_kit(root):
        raise BadInputError(
            f"the inventory {inventory} belongs to the project {other}, but this command was run in {root},"
            " which does not have that cluster's state",
            next_step=f"cd {quote(str(other))}, then run the command again",
        )
