"""Read the services of Compose files. `docker compose config` would need Docker, and give no line numbers."""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path  # noqa: TC003 - pydantic reads the annotation
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ValidationError

from clusterkit.ops.inventory import yaml_source


def _mapping(value: Any) -> Any:
    """Accept a list of `NAME=value`. A name without a value refers to the variable of that name."""
    if isinstance(value, list):
        parts = (str(item).partition("=") for item in value)
        value = {name: text if equals else None for name, equals, text in parts}
    if isinstance(value, dict):
        return {name: f"${{{name}}}" if text is None else text for name, text in value.items()}
    return value


def _short_for(key: str) -> BeforeValidator:
    return BeforeValidator(lambda value: {key: value} if isinstance(value, str) else value)


def _volume(value: Any) -> Any:
    return f"{value.get('source', '')}:{value.get('target')}" if isinstance(value, dict) else value


_Variables = Annotated[dict[str, str], BeforeValidator(_mapping)]
_Command = Annotated[
    str | None,
    BeforeValidator(lambda value: shlex.join(map(str, value)) if isinstance(value, list) else value),
]


class _Build(BaseModel):
    context: str = "."
    dockerfile: str = "Dockerfile"
    target: str = ""
    args: _Variables = {}


class _EnvFile(BaseModel):
    path: str
    required: bool = True


class _Extends(BaseModel):
    service: str
    file: str = ""


class Definition(BaseModel):
    """The keys of a Compose service that concern the app, before interpolation."""

    folder: Path
    places: dict[str, str]
    """`file:line` of each key, of each `environment.NAME` and `args.NAME`, and of the service under ""."""
    image: str = ""
    build: Annotated[_Build | None, _short_for("context")] = None
    extends: Annotated[_Extends | None, _short_for("service")] = None
    entrypoint: _Command = None
    command: _Command = None
    working_dir: str = ""
    container_name: str = ""
    hostname: str = ""
    stop_grace_period: str = ""
    profiles: list[str] = []
    environment: _Variables = {}
    env_file: Annotated[
        list[Annotated[_EnvFile, _short_for("path")]],
        BeforeValidator(lambda value: [value] if isinstance(value, str) else value),
    ] = []
    volumes: list[Annotated[str, BeforeValidator(_volume)]] = []

    def over(self, base: Definition | None) -> Definition:
        """Return this service merged into ``base``, as an override file or `extends` does."""
        if base is None:
            return self
        merged = _merged(base.seen_from(self.folder), self.model_dump(exclude_unset=True))
        return Definition.model_validate(merged)

    def seen_from(self, folder: Path) -> dict[str, Any]:
        """Return the keys that are set, with their relative paths starting at ``folder``."""

        def moved(path: str) -> str:
            is_fixed = folder == self.folder or re.match(r"[/~]|\$\{?PWD\b", path)
            return path if is_fixed else f"./{os.path.relpath(self.folder, folder)}/{path}"

        keys = self.model_dump(exclude_unset=True)
        if self.build:
            keys["build"]["context"] = moved(self.build.context)
        for entry in keys.get("env_file", ()):
            entry["path"] = moved(entry["path"])
        return keys | {"volumes": [moved(text) if text.startswith(".") else text for text in self.volumes]}


def _merged(base: Any, own: Any) -> Any:
    if isinstance(base, dict) and isinstance(own, dict):
        return base | {key: _merged(base.get(key), value) for key, value in own.items()}
    return base + own if isinstance(base, list) else own


def find(root: Path) -> list[list[Path]]:
    """Return each Compose file near ``root`` with its override file. Compose's default file is the first."""
    # The last two names are those of cookiecutter-django.
    patterns = ("*compose*.y*ml", "*/*compose*.y*ml", "*/*/*compose*.y*ml", "local.yml", "production.yml")
    groups: dict[Path, list[Path]] = {}
    for path in sorted({path for pattern in patterns for path in root.glob(pattern)}, key=_rank):
        if not _is_exported(path) and not re.match(
            r"\.(?!docker)|node_modules/|tests?/", str(path.relative_to(root))
        ):
            groups.setdefault(path.with_name(path.stem.removesuffix(".override")), []).append(path)
    return list(groups.values())


def _is_exported(file: Path) -> bool:
    return any((folder / ".clusterkit-export").exists() for folder in file.parents[:2])


def _rank(path: Path) -> tuple[object, ...]:
    is_default = path.stem in {"compose", "docker-compose"}
    return len(path.parts), not is_default, not re.search("dev|local", path.stem), path.stem, path


def read(
    file: Path, root: Path, parents: tuple[Path, ...] = (), folder: Path | None = None
) -> dict[str, Definition]:
    """Return the services of ``file``, whose relative paths start at ``folder`` or else at its own.

    Raises:
        ValueError: the file is malformed. The message has the file and line.
    """
    document = yaml_source.read(file, as_text=True)
    name = os.path.relpath(file, root)

    def place(*path: str | int) -> str:
        return (
            f"{name}:{document.positions[path].line or 1}"
            if path in document.positions
            else place(*path[:-1])
        )

    for problem in document.problems:
        raise ValueError(f"{name}:{problem.position.line or 1}: {problem.message}")
    entries = document.data.get("services") or {} if isinstance(document.data, dict) else {}
    if not isinstance(entries, dict):
        raise ValueError(f"{place('services')}: services must be a mapping")  # noqa: TRY004 - bad input
    services = {}
    for service, entry in entries.items():
        path = ("services", service)
        if not isinstance(entry, dict):
            raise ValueError(f"{place(*path)}: the service {service} must be a mapping")  # noqa: TRY004
        keys = {key: value for key, value in entry.items() if value is not None}
        try:
            services[service] = Definition.model_validate(
                keys | {"folder": folder or file.parent, "places": {}}
            )
        except ValidationError as error:
            key = error.errors()[0]["loc"][0]
            raise ValueError(f"{place(*path, key)}: the service {service} has an invalid `{key}`") from None
        definition = services[service]
        definition.places = {key: place(*path, key) for key in ("", *keys)}
        for key in definition.environment:
            definition.places[f"environment.{key}"] = place(*path, "environment")
        arguments = definition.build.args if definition.build else {}
        definition.places |= {f"args.{key}": place(*path, "build") for key in arguments}
    for service, definition in services.items():
        if extends := definition.extends:
            other = (file.parent / extends.file).resolve() if extends.file else file
            bases = services if other in {file, *parents} else read(other, root, (*parents, file))
            services[service] = definition.over(bases.get(extends.service))
    return _included(document, root, parents) | services


def _included(document: yaml_source.Document, root: Path, parents: tuple[Path, ...]) -> dict[str, Definition]:
    file = document.file
    services: dict[str, Definition] = {}
    includes = document.data.get("include") if isinstance(document.data, dict) else None
    for entry in includes if isinstance(includes, list) else ():
        options = entry if isinstance(entry, dict) else {"path": entry}
        names = options["path"] if isinstance(options.get("path"), list) else [options.get("path")]
        files = [(file.parent / str(name)).resolve() for name in names]
        if not files or any(
            not path.is_file() or path in {file, *parents} or _is_exported(path) for path in files
        ):
            continue
        # The paths in all files of one entry start at the same folder.
        folder = file.parent / str(options.get("project_directory") or files[0].parent)
        for other in files:
            for name, definition in read(other, root, (*parents, file), folder).items():
                services[name] = definition.over(services.get(name))
    return services
