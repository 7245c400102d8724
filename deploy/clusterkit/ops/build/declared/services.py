"""Work out what each service of a project runs, and what it needs that only Compose provides."""

import contextlib
import math
import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple
lazy from collections.abc import Iterable, Iterator, Mapping, Sequence

import durationpy

from clusterkit.ops.build import plain_folder
from clusterkit.ops.build.declared import compose_file, dockerfile, search, shell
from clusterkit.ops.inventory import env_files
lazy from clusterkit.ops.build.declared.compose_file import Definition

#: Variables that describe an image or its build, not the app.
_OF_THE_IMAGE: Final = re.compile(
    r"(PYTHON|PIP|UV_|POETRY_|LC_|LANG(UAGE)?$|DEBIAN_|VIRTUAL_ENV).*|PATH|HOME|USER"
)
#: Names of the settings that the cluster replaces.
REPLACED: Final = re.compile(r"broker|(result|celery)_backend|backend *=", re.IGNORECASE)
#: Keys of a Compose service that do not change how tasks run, or whose job the cluster does by itself.
_COVERED: Final = re.compile(
    r"(build\.)?x-.*|depends_on|develop|restart|init|tty|stdin_open|expose|pull_policy"
    r"|build\.(cache_.*|tags|labels)"
)


class Variable(NamedTuple):
    """A variable's value, and where it is set. ``is_public`` is false if a private file went into it."""

    value: str
    place: str
    is_public: bool


@dataclass
class Service:
    """A Compose service, or a process of a Procfile. ``folder`` is its build context."""

    name: str
    folder: Path
    image: dockerfile.Image
    image_place: str = ""
    commands: list[shell.Command] = field(default_factory=list)
    is_enabled: bool = True
    """False if the service needs a Compose profile that `.env` does not select."""
    grace_period: tuple[int, str] | None = None
    """The seconds and the place of `stop_grace_period`."""
    migrations: dict[str, str] = field(default_factory=dict)
    variables: dict[str, Variable] = field(default_factory=dict)
    env_files: dict[str, dict[str, str]] = field(default_factory=dict)
    """The variables of each file, by its path from the project's root."""
    volumes: dict[str, str] = field(default_factory=dict)
    """Path in the container -> the volume's name, or the mounted folder. Mounts of code are omitted."""
    networks: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    omitted: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)
    """The places that seem to run Celery, but gave no command."""

    @property
    def is_worker(self) -> bool:
        """Whether the service runs `celery worker`."""
        return any(command.name == "worker" for command in self.commands)


class Project:
    """What the repository ``root`` declares. A file that cannot be used adds to ``warnings``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.warnings: list[str] = []
        self._ignored = plain_folder.ignored(root.resolve())
        #: The host names on Compose's network.
        self.hosts: set[str] = set()
        #: The services of each Compose file and of the Procfile, the preferred file first.
        self.files = dict(map(self.read, search.find(root)))

    def read(self, files: Sequence[Path], *, use_dotenv: bool = True) -> tuple[str, list[Service]]:
        """Return a name for ``files``, and their services. Several Compose files are merged, as by `-f`."""
        is_procfile = files[0].name.startswith("Procfile")
        dotenvs = None if use_dotenv else [Path(os.devnull)]
        services = list(self._procfile(files[0])) if is_procfile else self._compose(list(files), dotenvs)
        return " + ".join(map(self._name, files)), services

    def host_in(self, setting: str) -> str:
        """Return the Compose-only host that ``setting`` (`NAME=value`, or a line of code) names, or ""."""
        if REPLACED.search(setting.partition("://")[0]):
            return ""
        patterns = (
            r"(?://|@)([\w.-]+)(?=[:/?,;\"']|$)",
            r"[=,\"']([\w.-]+):\d\d",
            r"(?i)(?:host|hostname|server|addr|address)\b(?:=|\W*(?:default=)?[\"'])([\w.-]+)(?=[\"' ]|$)",
        )
        setting = re.sub(r"//[^/\s]*@", "//", setting)  # the user is often named like the service
        names = (name for pattern in patterns for name in re.findall(pattern, setting))
        return next((name for name in names if name in self.hosts), "")

    def host_uses(self, variables: Mapping[str, str]) -> list[str]:
        """Describe the ``variables`` that name a Compose-only host, without their values."""
        hosts = {name: self.host_in(f"{name}={value}") for name, value in variables.items()}
        return [f"{name} names the host {host}" for name, host in hosts.items() if host]

    def shared_volumes(self) -> Iterator[str]:
        """Describe each volume or folder that a worker shares with a service that does not run Celery."""
        for file, services in self.files.items():
            mounts = {
                source: path for each in services if each.is_worker for path, source in each.volumes.items()
            }
            for source, path in mounts.items():
                users = [
                    each.name for each in services if not each.commands and source in each.volumes.values()
                ]
                if users:
                    yield f"{file}: a worker shares {source}:{path} with {', '.join(users)}"

    def _name(self, path: Path) -> str:
        return os.path.relpath(path, self.root)

    def _is_public(self, place: str) -> bool:
        """Return whether ``place`` is in a file of the repository that is neither ignored nor a `.env`."""
        file = (self.root / place.partition(":")[0]).resolve()
        is_private = ".env" in file.name or not self._ignored.isdisjoint([file, *file.parents])
        return file.is_relative_to(self.root.resolve()) and not is_private

    def _procfile(self, file: Path) -> Iterator[Service]:
        for number, line in shell.lines(file.read_text("utf-8-sig", "replace")):
            name, _, command = line.partition(":")
            service = Service(name.strip(), self.root, dockerfile.Image(files=[("/", self.root)]))
            if (self.root / ".env").is_file():  # as `heroku local` and foreman do
                self._add_env_file(service, self.root / ".env", {})
            self._scan(service, command, f"{self._name(file)}:{number}", is_public=True)
            yield service

    def _compose(self, files: list[Path], dotenvs: list[Path] | None = None) -> list[Service]:
        folder = files[0].parent.absolute()
        reader = compose_file.Reader(self.root, folder, self.warnings, {"PWD": str(folder)})
        definitions = reader.read(files, dotenvs)
        builds = {each.image: each for each in definitions.values() if each.image and each.build}
        for name, definition in definitions.items():
            if not definition.build and (builder := builds.get(definition.image)):
                definition.build = builder.build
                definition.places = builder.places | definition.places
                definition.is_literal = builder.is_literal | definition.is_literal
            self.hosts |= {name, definition.container_name, definition.hostname, "host.docker.internal"}
            self.hosts.update(link.rpartition(":")[2] for link in definition.links)
            self.hosts.update(*(map(str, each.get("aliases") or ()) for each in definition.networks.values()))
        self.hosts.discard("localhost")
        services = [self._service(name, each, reader.variables) for name, each in definitions.items()]
        # Services may share a script that has a branch for each. Their names then tell who runs which.
        for role in ("worker", "beat", "flower", "celery"):
            owners = [service for service in services if role in service.name.lower()]
            owned = {
                each.place for owner in owners for each in owner.commands if role in {each.name, "celery"}
            }
            for service in services:
                if service not in owners and len(service.commands) > 1:
                    service.commands = [each for each in service.commands if each.place not in owned]
        return services

    def _service(self, name: str, definition: Definition, dotenv: dict[str, str]) -> Service:
        places = definition.places
        folder = definition.folder
        service = Service(name, folder, dockerfile.Image(definition.image), places.get("image", ""))
        selected = {name.strip() for name in dotenv.get("COMPOSE_PROFILES", "").split(",")}
        service.is_enabled = not definition.profiles or not selected.isdisjoint(["*", *definition.profiles])
        service.networks = list(definition.networks) or ["default"]
        unread = set(definition.model_extra or ())
        if seconds := _seconds(definition.stop_grace_period):
            service.grace_period = (seconds, places["stop_grace_period"])
        elif definition.stop_grace_period:
            unread.add("stop_grace_period")
        if build := definition.build:
            unread.update(f"build.{key}" for key in build.model_extra or ())
            service.folder = definition.folder / build.context
            file = compose_file.absolute(service.folder, build.dockerfile)
            service.image_place = self._name(file)
            arguments = {key: value for key, value in build.args.items() if value != env_files.UNKNOWN}
            try:
                service.image = dockerfile.read(file, service.folder, build.target, arguments)
            except OSError as error:
                service.warnings.append(f"{service.image_place} cannot be read: {error.strerror}")
        elif published := self._dockerfile_of(definition):
            service.folder, service.image_place = self.root, self._name(published)
            service.image = dockerfile.read(published, self.root, "", {})
        unread = {key for key in unread if not _COVERED.fullmatch(key)}
        service.omitted += [
            f"{places[key.partition('.')[0]]}: the Compose key `{key}`" for key in sorted(unread)
        ]
        self._add_variables(service, definition, dotenv)
        image = service.image
        mounts = (f"{text}:".split(":") for text in definition.volumes)
        for target, source in {target: source for source, target, *_ in mounts}.items():
            if source and target:
                path = compose_file.absolute(definition.folder, source)
                image.files.append((target, path))
                if _may_hold_data(source, path, service.folder):
                    is_inside = source.startswith("/") and path.is_relative_to(self.root.absolute())
                    shown = f"./{self._name(path)}".removesuffix("/.") if is_inside else source.rstrip("/")
                    service.volumes[target] = shown.replace(env_files.UNKNOWN, "$VARIABLE")
        image.workdir = definition.working_dir or image.workdir
        image.files.insert(0, (image.workdir, service.folder))  # for code that was copied from another stage
        if definition.entrypoint is not None:
            image.entrypoint = definition.entrypoint
            image.command = ""
        command = image.command if definition.command is None else definition.command
        own = [key for key in ("command", "entrypoint") if getattr(definition, key) is not None]
        place = places[own[0]] if own else service.image_place or places[""]
        is_public = all(self._variable(definition, key).is_public for key in own)
        self._scan(service, f"{image.entrypoint} {command}", place, is_public=is_public)
        return service

    def _dockerfile_of(self, definition: Definition) -> Path | None:
        """Return the Dockerfile of a published image: the only one that copies the service's script there."""
        program = (definition.entrypoint or definition.command or "").partition(" ")[0]
        mounts = (f"{text}:".split(":")[1] for text in definition.volumes)
        if not program.startswith("/") or any(target and program.startswith(target) for target in mounts):
            return None
        files = [
            file
            for file in (*self.root.glob("Dockerfile*"), *self.root.glob("*/Dockerfile*"))
            if file.is_file() and os.access(file, os.R_OK)
            if dockerfile.read(file, self.root, "", {}).source_of(program)
        ]
        return files[0] if len(files) == 1 else None

    def _variable(self, definition: Definition, key: str) -> Variable:
        place = definition.places[key]
        return Variable(definition.texts()[key], place, definition.is_literal[key] and self._is_public(place))

    def _add_variables(self, service: Service, definition: Definition, dotenv: dict[str, str]) -> None:
        arguments = [
            self._variable(definition, key) for key in definition.texts() if key.startswith("build.")
        ]
        private = [argument.value for argument in arguments if not argument.is_public]
        for name, value in service.image.variables.items():
            if not _OF_THE_IMAGE.fullmatch(name):
                is_public = self._is_public(service.image_place) and _is_free_of(value, private)
                service.variables[name] = Variable(value, service.image_place, is_public)
        for path, entry in {Path(entry.path): entry for entry in definition.env_file}.items():
            if entry.format:
                service.omitted.append(f"{self._name(path)}: its variables, because of `format`")
            elif entry.required or path.exists():
                self._add_env_file(service, path, dotenv)
        for name in definition.environment:
            service.variables[name] = self._variable(definition, f"environment.{name}")

    def _add_env_file(self, service: Service, path: Path, dotenv: dict[str, str]) -> None:
        name = self._name(path)
        earlier = {key: value for values in service.env_files.values() for key, value in values.items()}
        try:
            values = env_files.read(path, dotenv | earlier)
        except ValueError as error:
            samples = [] if path.exists() else sorted(path.parent.glob(f"{path.name}*[sx]ample"))
            service.warnings.append(f"{error}; copy {samples[0].name} to it" if samples else str(error))
            service.env_files[name] = {}
            return
        service.variables |= {key: Variable(value, name, is_public=False) for key, value in values.items()}
        # A cluster reads the file without `.env`. If that fails, it gets copies of the values.
        with contextlib.suppress(ValueError):
            service.env_files[name] = env_files.read(path, earlier)

    def _scan(self, service: Service, command: str, place: str, *, is_public: bool) -> None:
        def script(word: str) -> tuple[str, str] | None:
            file = service.image.source_of(word)
            if not file or file.suffix not in {"", ".sh", ".bash"} or not os.access(file, os.R_OK):
                return None
            return self._name(file), file.read_text("utf-8-sig", "replace")

        scanner = shell.Scanner(
            {name: variable.value for name, variable in service.variables.items()}, script
        )
        scanner.scan(command, place)
        private = [variable.value for variable in service.variables.values() if not variable.is_public]
        private += [
            value
            for value, origin in scanner.assigned
            if not self._is_public(origin) or (origin == place and not is_public)
        ]
        service.omitted += [
            f"{origin}: the variables in {file}; add that file to `env_file`"
            for file, origin in scanner.variable_files.items()
            if self._name(service.image.source_of(file) or self.root / file) not in service.env_files
        ]
        service.commands = scanner.commands
        is_worker_by_name = re.search("celery|worker", service.name, re.IGNORECASE) and not scanner.commands
        service.unread = scanner.unread or ([place] if is_worker_by_name else [])
        service.migrations = scanner.migrations
        for name, (value, origin) in scanner.exported.items():
            if not _OF_THE_IMAGE.fullmatch(name):
                service.variables[name] = Variable(value, origin, _is_free_of(value, private))


def _may_hold_data(source: str, path: Path, context: Path) -> bool:
    """Return whether the volume ``source`` is neither a file nor the code that a release has anyway."""
    if not source.startswith((".", "/")):  # a named volume
        return True
    is_code = context.is_relative_to(path) or any(path.glob("*.py")) or any(path.glob("*/__init__.py"))
    return not (is_code or os.path.isfile(path))  # noqa: PTH113 - Path raises for a private folder


def _seconds(duration: str) -> int:
    """Convert a Compose duration such as `1m30s`, rounding up. Return 0 if it is invalid or negative."""
    try:
        return max(0, math.ceil(durationpy.from_str(duration).total_seconds()))
    except ValueError:
        return 0


def _is_free_of(text: str, values: Iterable[str]) -> bool:
    return not any(value in text for value in values if not env_files.SWITCH.fullmatch(value))
