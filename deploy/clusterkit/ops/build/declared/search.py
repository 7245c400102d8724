"""Find a project's Compose files and its Procfile, and tell those for development from production's."""

import re
from typing import Final
lazy from pathlib import Path

from clusterkit.ops.build.declared import compose_file
from clusterkit.ops.inventory import yaml_source

#: Words in a file's path, as in `compose.prod.yml` or `.envs/.local/.django`.
PRODUCTION: Final = re.compile(r"(?<![a-z])(prod|production|prd)(?![a-z])|^Procfile(:|$)")
DEVELOPMENT: Final = re.compile(r"(?<![a-z])(dev|devel|develop|development|local|override)(?![a-z])")
#: The last two names are those of cookiecutter-django before 2024.
_PATTERNS: Final = ("*compose*.y*ml", "*/*compose*.y*ml", "*/*/*compose*.y*ml", "local.yml", "production.yml")
_SKIPPED: Final = re.compile(r"\.(?!docker)|node_modules/|tests?/")
_DEFAULT_STEMS: Final = ("compose", "docker-compose")


def find(root: Path) -> list[list[Path]]:
    """Return each list of files near ``root`` that describes one set of services, the preferred list first.

    A list is in the order of Compose's `-f` options.
    """

    def rank(path: Path) -> tuple[object, ...]:
        is_override = path.stem.endswith(".override")
        is_development = bool(DEVELOPMENT.search(path.stem)) and not is_override
        return len(path.parts), not is_development, path.stem not in _DEFAULT_STEMS, path.stem, path

    groups: dict[Path, list[Path]] = {}
    paths = sorted({path for pattern in _PATTERNS for path in root.glob(pattern)}, key=rank)
    for path in paths:
        if not compose_file.is_exported(path) and not _SKIPPED.match(str(path.relative_to(root))):
            groups.setdefault(path.with_name(path.stem.removesuffix(".override")), []).append(path)
    for files in groups.values():
        bases = [path for path in paths if path.parent == files[0].parent and path.stem in _DEFAULT_STEMS]
        if bases and files[0] not in bases and _is_overlay(files[0]):
            files.insert(0, bases[0])
    return [*groups.values(), *([root / "Procfile"] for _ in root.glob("Procfile"))]


def _is_overlay(file: Path) -> bool:
    """Return whether ``file`` needs another file: it has a service without an image, or only images."""
    data = yaml_source.read(file, as_text=True).data
    services = data.get("services") if isinstance(data, dict) else None
    if not isinstance(services, dict) or not all(isinstance(keys, dict) for keys in services.values()):
        return False
    lacks_an_image = any(keys.keys().isdisjoint({"image", "build", "extends"}) for keys in services.values())
    lacks_commands = all(
        keys.keys().isdisjoint({"command", "entrypoint", "build", "extends"}) for keys in services.values()
    )
    return lacks_an_image or lacks_commands
