"""Choose the versions of the app's dependencies with uv.

A package's version is decided by, in order of precedence: the inventory's `dependency_overrides`, the app's
lock file or requirements, clusterkit's lock file, and the deployed release. Otherwise it is the newest.
clusterkit itself requires only the version ranges in its runtime library's ``pyproject.toml``.
"""

import contextlib
import json
import re
import sys
import tempfile
import tomllib
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Literal
lazy from collections.abc import Collection, Iterable, Mapping

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from clusterkit.ops.build import conflicts, dependencies, plain_folder
from clusterkit.ops.build.hashes import Hashes
from clusterkit.ops.build.tools import ToolError, cause_of, run
from clusterkit.ops.build.wheels import GLIBC, Target, name_of, version_of
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model.fields import PYTHONS
lazy from clusterkit.ops.build.app_inputs import App

#: Celery series -> the libraries that it was released with. Celery's own limits admit later series too.
_RELEASED_WITH: Final = frozendict(
    {
        (5, 4): ("kombu<5.5", "billiard<4.3", "amqp<5.4"),
        (5, 5): ("kombu<5.6", "billiard<4.3", "amqp<5.4"),
        (5, 6): ("kombu<5.7", "billiard<4.3", "amqp<5.4"),
    }
)
_OFFLINE: Final = ("--offline", "--no-index")
#: A line of an exported lock file: the name and the version, then markers and hashes.
_LOCKED: Final = re.compile(r"^([\w.-]+)(?:\[.*?\])?==([^\s;]+)(.*)", re.MULTILINE)
_PIN: Final = re.compile(r"([\w.-]+)==(\S+)")


@dataclass(frozen=True)
class Additions:
    """The extra packages and version overrides that clusterkit adds to the app's own requirements."""

    runtime_extras: str = ""
    """Extras of clusterkit's runtime, in pip's syntax: ``[scheduler]``."""
    packages: tuple[str, ...] = ()
    overrides: tuple[str, ...] = ()
    """The inventory's `dependency_overrides`."""
    excluded: tuple[str, ...] = ()
    """The inventory's `exclude_packages`, normalized."""


@dataclass(frozen=True)
class _Request:
    """The version preferences, constraints and options for one run of uv's dependency resolver."""

    preferred: Mapping[str, str] = field(default_factory=dict)
    constraints: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    overrides: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    only: Literal["app", "kit", ""] = ""
    target: Target | None = None
    """Another platform than the hosts'."""
    unlocked: bool = False
    """Whether the packages of the app's lock file may have any version."""


def pins(lines: Iterable[str]) -> dict[str, str]:
    """Return name -> version for the lines of a requirements file that have the form ``name==version``."""
    return {match[1]: match[2] for match in map(_PIN.fullmatch, lines) if match}


def _exactly(versions: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(f"{name}=={version}" for name, version in versions.items())


def _location(app: App) -> Path:
    """Return the app's wheel, or its folder if a line such as ``-e .`` names it: uv allows one location."""
    if not app.folder or name_of(app.wheel) == plain_folder.NAME:
        return app.wheel
    named = (line.location for lines in app.lines.values() for line in lines if line.location)
    return app.folder if any((app.folder / path).resolve() == app.folder for path in named) else app.wheel


class Resolver:
    """Uses uv to choose a version of every package that the app or clusterkit's runtime library needs.

    ``runtime`` is that library's wheel. ``target`` describes the Python and platform of the hosts. ``kit`` is
    a folder with wheels of clusterkit's own dependencies, whose versions are preferred if the app allows.
    So are the ``deployed`` versions, by name.
    """

    def __init__(  # noqa: PLR0913 - the inputs of a resolution
        self,
        app: App,
        runtime: Path,
        kit: Path,
        target: Target,
        additions: Additions,
        *,
        deployed: Mapping[str, str],
    ) -> None:
        self._deployed = deployed
        self._app, self._runtime, self.kit = app, runtime, kit
        self.target, self._additions = target, additions
        self._overridden = {canonicalize_name(Requirement(override).name) for override in additions.overrides}
        #: Name -> version of the app's own dependencies, once they have been resolved alone.
        self._own: dict[str, str] | None = None
        self._exported = dependencies.export(app, target, additions.excluded)
        self._locked = [(canonicalize_name(name), *rest) for name, *rest in _LOCKED.findall(self._exported)]
        self.hashes = Hashes(app, self._exported)

    def resolve(self, wheels_only: Collection[str] = ()) -> list[str]:
        """Return the dependencies as lines of a requirements file, including the index options.

        The packages named in ``wheels_only`` get a version that has a wheel.

        Raises:
            ReleaseError: the requirements cannot be satisfied, or the index cannot be reached or lacks the
                files whose hashes the app lists.
        """
        kit = {name_of(wheel): str(version_of(wheel)) for wheel in self.kit.glob("*.whl")}
        options = tuple(f"--only-binary={package}" for package in wheels_only)
        request = _Request(kit, excluded=self._additions.excluded, options=options)
        if self.hashes:
            self._check_offers()
        elif not (self._exported or self._app.packages or wheels_only):
            with contextlib.suppress(ToolError):  # the cached wheels often suffice
                return self._compile(replace(request, options=_OFFLINE))
        try:
            return self._with_celerys_libraries(self._app_first(request), request)
        except ToolError as error:
            if self._locked and conflicts.is_conflict(error):
                self._suggest_unlocking(request)
            explained = conflicts.explain(
                error,
                lambda names: self._offers(replace(request, excluded=(*request.excluded, *names))),
                self.target,
                self._app,
            )
            # uv builds a package that has no wheel, to read its requirements.
            unbuilt = re.findall(r"Failed to build `([\w.-]+==[^`]+)`", error.output)
            raise self.with_cure(explained, dict.fromkeys(unbuilt, str(error))) from None

    def _check_offers(self) -> None:
        """Refuse a replaced file before uv reads its metadata, for which it may run the file's setup.py."""
        request = _Request(excluded=self._additions.excluded, options=("--no-deps",), only="app")
        with contextlib.suppress(ToolError):  # the full resolution explains it
            for name, package in self._offers(request).items():
                self.hashes.of(f"{name}=={package.get('version', 0)}").choose(package, self.target)

    def _suggest_unlocking(self, request: _Request) -> None:
        """Raise `ReleaseError` if the conflict disappears when some locked versions are replaced."""
        locked = {name: version for name, version, _ in self._locked}
        chosen = pins(self._if_possible(replace(request, preferred=locked, unlocked=True), ()))
        kept = {name for name, pin, _ in self._locked if Version(chosen.get(name, pin)) == Version(pin)}
        if changed := sorted(locked.keys() - kept - self._overridden):
            overrides = [*self._additions.overrides, *_exactly({name: chosen[name] for name in changed})]
            raise ReleaseError(
                f"{self._app.lock} has {', '.join(f'{name} {locked[name]}' for name in changed)}, which the"
                " cluster's requirements exclude, or the index lacks",
                next_step=f"lock other versions, or set `dependency_overrides: {json.dumps(overrides)}`",
            )

    def with_cure(self, error: ReleaseError, failures: Mapping[str, str]) -> ReleaseError:
        """Return an error that starts with an inventory line that avoids a failed build, or else ``error``.

        ``failures`` maps requirements, such as `pillow==10.1.0`, to the output of their builds.
        """
        versions = pins(failures)
        cure = self._cure(versions) if versions and len(versions) == len(failures) else ""
        if not cure:
            return error
        summary = f"set `{cure}` in the inventory: builds failed for Python {self.target.python}:"
        causes = (f"  {requirement}: {cause_of(output)}" for requirement, output in failures.items())
        return ReleaseError(
            "\n".join([summary, *causes]),
            next_step=f"set `{cure}`, with which these packages have wheels. To build them instead, install a"
            " compiler and their headers on this machine",
        )

    def _cure(self, versions: Mapping[str, str]) -> str:
        """Find another Python with wheels of these ``versions``, or else newer versions that have some."""
        options = tuple(f"--only-binary={name}" for name in versions)
        request = _Request(excluded=self._additions.excluded, options=options)
        others = [Target(python, self.target.machine) for python in PYTHONS if python != self.target.python]
        for target in sorted(others, key=lambda other: abs(other.version[1] - self.target.version[1])):
            with contextlib.suppress(ReleaseError):
                self._compile(replace(request, constraints=_exactly(versions), target=target))
                return f'python: "{target.python}"'
        with contextlib.suppress(ReleaseError):
            newer = tuple(f"{name}>{version}" for name, version in versions.items())
            chosen = pins(self._compile(replace(request, overrides=newer)))
            overrides = _exactly({name: chosen[name] for name in versions if name in chosen})
            return f"dependency_overrides: {json.dumps([*self._additions.overrides, *overrides])}"
        return ""

    def added(self, lines: list[str]) -> list[str]:
        """Return the packages among the resolved ``lines`` that the app itself does not require."""
        if self._own is None:  # `resolve` has needed only the cached wheels
            request = _Request(pins(lines), excluded=self._additions.excluded, options=_OFFLINE, only="app")
            self._own = pins(self._compile(request))
        return sorted(pins(lines).keys() - self._own.keys())

    def check_excluded(self, lines: list[str]) -> None:
        """Raise `ReleaseError` if `exclude_packages` names a package that is essential, or not required.

        ``lines`` are the resolved dependencies.
        """
        excluded, chosen = set(self._additions.excluded), pins(lines)
        if not excluded:
            return
        needed = {*pins(self._compile(_Request(chosen, only="kit"))), name_of(self._runtime)}
        if essential := excluded & {*needed, name_of(self._app.wheel)}:
            raise ReleaseError(
                f"exclude_packages: workers cannot run without {', '.join(sorted(essential))}",
                next_step="remove that from exclude_packages",
            )
        # uv does not say what it excluded. No version is below 0, so this fails if the package is required.
        probes = {
            package: _Request(excluded=(*excluded - {package},), overrides=(f"{package}<0",))
            for package in excluded
        }
        if unused := [
            package for package in sorted(excluded) if self._if_possible(probes[package], _exactly(chosen))
        ]:
            raise ReleaseError(
                f"exclude_packages: nothing in the release requires {', '.join(unused)}",
                next_step="correct the name (as on the package index, not as imported), or remove it."
                " A package that only excluded packages require is already left out",
            )

    def _app_first(self, request: _Request) -> list[str]:
        """Return pinned requirements, giving the app's dependency versions priority over clusterkit's.

        uv first resolves the app alone, and then adds clusterkit's dependencies. If it resolved both at once,
        uv could downgrade the app's indirect dependencies to fit clusterkit's version of redis-py.
        """
        own = pins(self._compile(replace(request, only="app")))
        self._own = own
        request = replace(request, preferred={**request.preferred, **own})
        return self._if_possible(request, _exactly(own)) or self._compile(request)

    def _with_celerys_libraries(self, lines: list[str], request: _Request) -> list[str]:
        """Return the pinned requirements ``lines``, with kombu, billiard and amqp matched to Celery.

        Where possible, each library gets a version from the series that was released with the pinned Celery
        version. Libraries in the app's lock file are skipped.
        """
        celery = Version(pins(lines).get("celery", "0"))
        series = map(Requirement, _RELEASED_WITH.get((celery.major, celery.minor), ()))
        locked = {name for name, *_ in self._locked}
        wanted = [candidate for candidate in series if candidate.name not in locked]
        # Try all together first: for a large app, each run of uv takes seconds.
        for group in (wanted, *([requirement] for requirement in wanted)):
            chosen = pins(lines)
            if any(chosen.get(requirement.name, "0") not in requirement.specifier for requirement in group):
                limits = (f"celery=={celery}", *map(str, group))
                preferred = {**request.preferred, **chosen}
                lines = self._if_possible(replace(request, preferred=preferred), limits) or lines
        return lines

    def _if_possible(self, request: _Request, constraints: tuple[str, ...]) -> list[str]:
        try:
            return self._compile(replace(request, constraints=constraints))
        except ToolError as error:
            if conflicts.is_conflict(error):
                return []
            raise

    def files(self, lines: list[str]) -> dict[str, dict[str, Any]]:
        """Look up the download URLs and hashes of the packages in the pinned requirements ``lines``.

        Return a dict that maps each package name to its entry in ``pylock.toml`` format (PEP 751).

        Raises:
            ReleaseError: the package index cannot be reached.
        """
        # The whole request again, so that each package comes from the index that the app assigns to it.
        return self._offers(_Request(constraints=_exactly(pins(lines)), excluded=self._additions.excluded))

    def _offers(self, request: _Request) -> dict[str, dict[str, Any]]:
        with tempfile.TemporaryDirectory() as temporary:
            text = self._run(request, Path(temporary, "pylock.toml"))
        return {package["name"]: package for package in tomllib.loads(text).get("packages", [])}

    def remarks(self, lines: list[str]) -> list[str]:
        """Return a warning if no package in the resolved ``lines`` matches an override."""
        unused = self._overridden - {re.split("[= ]", line)[0] for line in lines}
        return [f"dependency_overrides: nothing requires {', '.join(sorted(unused))}"] if unused else []

    def _compile(self, request: _Request) -> list[str]:
        options = ("--no-annotate", "--emit-index-url", "--emit-find-links", *request.options)
        with tempfile.TemporaryDirectory() as temporary:
            # uv prefers the versions that are already in its output file.
            output = Path(temporary, "resolved.txt")
            output.write_text("\n".join((*_exactly(request.preferred), *_exactly(self._deployed))))
            return self._run(replace(request, options=options), output).splitlines()

    def _run(self, request: _Request, output: Path) -> str:
        def file(name: str, lines: Iterable[str]) -> str:
            output.with_name(name).write_text("\n".join(lines), "utf-8")
            return str(output.with_name(name))

        app, target, additions = self._app, request.target or self.target, self._additions
        runtime = f"{name_of(self._runtime)}{additions.runtime_extras} @ {self._runtime.as_uri()}"
        roots = [] if request.only == "app" else [runtime, *additions.packages]
        command = ["uv", "pip", "compile", "--quiet", "--no-header", *request.options]
        overrides = [runtime, *additions.overrides, *request.overrides]
        if request.only != "kit":
            roots[:0] = [f"{name_of(app.wheel)}{app.extras} @ {_location(app).as_uri()}", *app.packages]
            locked = _LOCKED.sub(r"\1\3", self._exported) if request.unlocked else self._exported
            command += [file("locked.txt", [locked])] if app.lock else []
            command += map(str, app.requirements)
            # The locked commit replaces the branch that the app's own metadata names.
            commits = re.findall(r"^(([\w.-]+)\S* ?@ ?git\+.*)", self._exported, re.MULTILINE)
            overrides += [line for line, name in commits if canonicalize_name(name) not in self._overridden]
            if app.lock and app.lock.name != "uv.lock":
                # The export does not say which index has a package. Its hashes decide instead.
                command += ["--index-strategy=unsafe-first-match"] if app.lock.exists() else []
            else:
                command += [f"--group={group}" for group in app.groups]
                if name_of(app.wheel) == plain_folder.NAME:  # its extras are not in the wheel
                    command += [f"--extra={extra}" for extra in re.findall(r"[\w.-]+", app.extras)]
        command += ["--find-links", str(self.kit)]
        command += ["--python", sys.executable, "--python-version", target.full_version]
        command += ["--python-platform", f"{target.machine}-manylinux_2_{GLIBC}"]
        command += [f"--no-emit-package={name_of(wheel)}" for wheel in (app.wheel, self._runtime)]
        # The app may depend on its own copy of the runtime. Override that with this one.
        command += ["--overrides", file("overrides.txt", overrides)]
        command += ["--constraints", file("constraints.txt", request.constraints)]
        command += ["--excludes", file("excludes.txt", request.excluded)]
        command += ["--output-file", str(output), file("roots.in", roots)]
        run(command, f"resolving the app's dependencies for Python {target.python}", folder=app.folder)
        return output.read_text("utf-8")
