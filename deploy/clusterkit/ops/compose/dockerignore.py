"""Keep an export's passwords out of the images that the user builds from the folders around it."""

import re
lazy from collections.abc import Collection
lazy from pathlib import Path

from clusterkit.ops.build import project
from clusterkit.ops.common import durable
from clusterkit.ops.inventory.loader import SECRETS_FILE
from clusterkit.ops.inventory.project_root import CLUSTERS
from clusterkit.runtime.contract.cluster_file import STATE_DIRECTORY
from clusterkit.runtime.errors import BadInputError


def exclude(secrets: Path, projects: Collection[Path]) -> list[Path]:
    """Add the folder ``secrets`` to the ignore files of each build context that has it. Return those changed.

    A context is one of the ``projects``, or a folder inside one that has a Dockerfile or a `.dockerignore`.

    Raises:
        BadInputError: a file cannot be read or written.
    """
    changed = []
    for context in secrets.parents[1:]:
        is_inside = any(context.is_relative_to(top) for top in projects)
        has_image = any((*context.glob("*Dockerfile*"), *context.glob("*.dockerignore")))
        if context in projects or (is_inside and has_image):
            # The cluster's state and inventory have the same passwords.
            patterns = [
                re.sub(r"([*?[\\]|^[#!])", r"\\\1", str(secrets.relative_to(context))),
                f"{STATE_DIRECTORY}/",
            ]
            patterns.append(f"{CLUSTERS}/*/{SECRETS_FILE}")
            # Docker reads `NAME.dockerignore` instead, if it is beside the Dockerfile `NAME`.
            named = (file for file in project.files(context) if file.suffix == ".dockerignore")
            files = {context / ".dockerignore", *named}
            changed += [file for file in sorted(files) if _append(file, patterns)]
    return changed


def _append(file: Path, patterns: list[str]) -> bool:
    try:
        lines = (
            [line.strip() for line in file.read_text("utf-8", "replace").splitlines()]
            if file.exists()
            else []
        )
        # The last match decides, so only the lines after the last exception are certain to apply.
        start = max((number for number, line in enumerate(lines) if line.startswith("!")), default=0)
        missing = [pattern for pattern in patterns if pattern not in lines[start:]]
        if missing:
            with file.open("a", encoding="utf-8") as stream:
                stream.write("\n".join([*([""] if lines else []), "# clusterkit: passwords", *missing, ""]))
            durable.flush(file, file.parent)
    except OSError as error:
        raise BadInputError(
            f"cannot add the export's passwords to {file}: {error.strerror}",
            next_step="fix that file's permissions, or export to a folder outside the project",
        ) from None
    return bool(missing)
