"""Evaluate Compose files. `docker compose config` would need Docker, and give no line numbers."""

import os
import shlex
from dataclasses import dataclass, replace
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, ValidationError, ValidationInfo, model_validator

from clusterkit.ops.inventory import env_files, yaml_source
from clusterkit.ops.inventory.yaml_source import Document  # noqa: TC001

type _Keys = dict[str, Any]


def _mapping(value: Any, info: ValidationInfo) -> Any:
    """Accept a list of `NAME=value`. A name without a value refers to the variable of that name."""
    if isinstance(value, list):
        parts = (str(item).partition("=") for item in value)
        value = {name: text if equals else None for name, equals, text in parts}
    if isinstance(value, dict):
        known = dict.fromkeys(value, env_files.UNKNOWN) | (info.context or {})
        return {name: known[name] if text is None else text for name, text in value.items()}
    return value


def _networks(value: Any) -> Any:
    named = dict.fromkeys(map(str, value)) if isinstance(value, list) else value
    return {name: options or {} for name, options in named.items()} if isinstance(named, dict) else value


def _short_for(key: str) -> BeforeValidator:
    return BeforeValidator(lambda value: {key: value} if isinstance(value, str) else value)


def _volume(value: Any) -> Any:
    return f"{value.get('source', '')}:{value.get('target')}" if isinstance(value, dict) else value


_LISTED = BeforeValidator(lambda value: [value] if isinstance(value, str) else value)
_Variables = Annotated[dict[str, str], BeforeValidator(_mapping)]
_Command = Annotated[
    str | None,
    BeforeValidator(lambda value: shlex.join(map(str, value)) if isinstance(value, list) else value),
]


class _Build(BaseModel):
    model_config = ConfigDict(extra="allow")
    context: str = "."
    dockerfile: str = "Dockerfile"
    target: str = ""
    args: _Variables = {}


class _EnvFile(BaseModel):
    path: str
    required: bool = True
    format: str = ""


class _Extends(BaseModel):
    service: str
    file: str = ""


class _Include(BaseModel):
    path: Annotated[list[str], _LISTED]
    project_directory: str = ""
    env_file: Annotated[list[str], _LISTED] = []


class _File(BaseModel):
    include: list[Annotated[_Include, _short_for("path")]] | None = None
    services: dict[str, dict[str, Any] | None] | None = None


class Definition(BaseModel):
    """A Compose service after interpolation. Its relative paths start at ``folder``."""

    model_config = ConfigDict(extra="allow")
    folder: Path = Path()
    places: dict[str, str] = {}
    """`file:line` of each key, of each of `texts`, and of the service under ""."""
    is_literal: dict[str, bool] = {}
    """For each of `texts`, whether it is independent of `.env`."""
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
    links: list[str] = []
    networks: Annotated[dict[str, dict[str, Any]], BeforeValidator(_networks)] = {}
    environment: _Variables = {}
    env_file: Annotated[list[Annotated[_EnvFile, _short_for("path")]], _LISTED] = []
    volumes: list[Annotated[str, BeforeValidator(_volume)]] = []

    @model_validator(mode="before")
    @classmethod
    def _drop_empty_keys(cls, keys: _Keys) -> _Keys:
        return {key: keys[key] for key in keys if keys[key] is not None or key in {"command", "entrypoint"}}

    def texts(self) -> dict[str, str]:
        """Return the values that may hold a secret, by their keys in ``places``."""
        texts = self.model_dump(include={"entrypoint", "command"}, exclude_none=True)
        texts |= {f"build.{name}": text for name, text in (self.build or _Build()).args.items()}
        return texts | {f"environment.{name}": text for name, text in self.environment.items()}


def is_exported(file: Path) -> bool:
    """Return whether `clusterkit compose export` wrote ``file``."""
    return any((folder / ".clusterkit-export").exists() for folder in file.parents[:2])


@dataclass
class Reader:
    """Evaluates the files of a Compose project in ``folder``. What it cannot read adds to ``warnings``."""

    root: Path
    folder: Path
    warnings: list[str]
    variables: dict[str, str]
    """Those for interpolation. The shell's variables are left out, since they do not last."""
    parents: tuple[Path, ...] = ()
    """The files and services that led here through `include` and `extends`."""

    def read(self, files: list[Path], dotenvs: list[Path] | None = None) -> dict[str, Definition]:
        """Return the services of ``files``, merged as by `docker compose -f ... -f ...`."""
        outer = self.variables
        for path in dotenvs or filter(Path.is_file, [self.folder / ".env"]):
            try:
                self.variables = self.variables | env_files.read(path, self.variables) | outer
            except ValueError as error:
                self.warnings.append(str(error))
        services: _Keys = {}
        for file in files:
            try:
                document, content = self._parse(file)
                added = self._included(file, content.include or [])
                added |= {name: self._service(document, name) for name in content.services or ()}
                services = _merged(services, added, document, "services")
            except ValueError as error:
                self.warnings.append(f"{error}; continuing without {os.path.relpath(file, self.root)}")
        return {name: Definition(**{"folder": self.folder} | keys) for name, keys in services.items()}

    def _place(self, document: Document, *path: str | int) -> str:
        if path and path not in document.positions:
            return self._place(document, *path[:-1])
        return f"{os.path.relpath(document.file, self.root)}:{document.positions[path].line if path else 1}"

    def _parse(self, file: Path) -> tuple[Document, _File]:
        document = yaml_source.read(file, as_text=True)
        for problem in document.problems:
            name = os.path.relpath(file, self.root)
            raise ValueError(f"{name}:{problem.position.line or 1}: {problem.message}")
        return document, self._valid(_File, document)

    def _valid[T: BaseModel](self, model: type[T], document: Document, *path: str) -> T:
        """Return the value at ``path``, after interpolation."""
        data = _expanded(reduce(getitem, path, document.data), self.variables, document, *path)
        try:
            return model.model_validate(data if isinstance(data, dict) else {}, context=self.variables)
        except ValidationError as error:
            keys = (*path, *error.errors()[0]["loc"])[:3]
            raise ValueError(f"{self._place(document, *keys)}: `{keys[-1]}` is invalid") from None

    def _included(self, file: Path, entries: list[_Include]) -> _Keys:
        services: dict[str, Definition] = {}
        parents = (*self.parents, file.resolve())
        for entry in entries:
            files = [absolute(self.folder, name) for name in entry.path]
            if files and not any(is_exported(path) or path.resolve() in parents for path in files):
                folder = absolute(self.folder, entry.project_directory or str(files[0].parent))
                dotenvs = [absolute(self.folder, name) for name in entry.env_file]
                services |= replace(self, folder=folder, parents=parents).read(files, dotenvs)
        return {name: service.model_dump(exclude_unset=True) for name, service in services.items()}

    def _service(self, document: Document, name: str) -> _Keys:
        """Return the keys that a service sets or extends, with absolute paths."""
        path = ("services", name)
        parents = (*self.parents, document.file.resolve() / name)
        if path not in document.positions or parents[-1] in self.parents:
            raise ValueError(f"{self._place(document, *path)}: cannot extend the service {name}")
        service = self._valid(Definition, document, *path)
        literal = replace(self, variables={})._valid(Definition, document, *path).texts()  # noqa: SLF001
        service.is_literal = {key: literal.get(key) == text for key, text in service.texts().items()}
        keys = ("", *service.model_fields_set, *service.is_literal)
        service.places = {key: self._place(document, *path, key.partition(".")[0]) for key in keys}
        if service.build and "context" in service.build.model_fields_set:
            service.build.context = str(absolute(self.folder, service.build.context))
        for env_file in service.env_file:
            env_file.path = str(absolute(self.folder, env_file.path))
        service.volumes = [f"{self.folder}/{each}" if each[:1] == "." else each for each in service.volumes]
        base = {}
        if extends := service.extends:
            file = absolute(self.folder, extends.file) if extends.file else document.file
            reader = replace(self, folder=file.parent if extends.file else self.folder, parents=parents)
            base = reader._service(self._parse(file)[0], extends.service)  # noqa: SLF001
        return _merged(base, service.model_dump(exclude_unset=True), document, *path)


def absolute(folder: Path, text: str) -> Path:
    """Return the path ``text``, starting at ``folder``."""
    return Path(os.path.normpath(folder / text.replace(env_files.UNKNOWN, "$VARIABLE")))


def _expanded(data: Any, variables: dict[str, str], document: Document, *path: str) -> Any:
    """Interpolate ``data``, which is at ``path`` in ``document``, and drop the keys that it resets."""
    if isinstance(data, dict):
        kept = (key for key in data if document.tags.get((*path, key)) != "!reset")
        return {key: _expanded(data[key], variables, document, *path, key) for key in kept}
    if isinstance(data, list):
        return [_expanded(value, variables, document, *path) for value in data]
    return env_files.expand(data, variables) if isinstance(data, str) else data


def _merged(base: _Keys, own: _Keys, document: Document, *path: str) -> _Keys:
    """Merge ``own``, which is at ``path`` in ``document``, into ``base``: unite mappings and append lists."""
    merged = {
        key: base[key] for key in base if document.tags.get((*path, key)) not in {"!override", "!reset"}
    }
    for key, value in own.items():
        before = merged.get(key)
        if isinstance(before, dict) and isinstance(value, dict):
            merged[key] = _merged(before, value, document, *path, key)
        else:
            merged[key] = before + value if isinstance(before, list) and isinstance(value, list) else value
    return merged
