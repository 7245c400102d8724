"""The images of the Compose project, built from `compose/images/`, and Compose itself."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.build import images
from clusterkit.ops.build.wheels import Target
from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.common.output import end_of
from clusterkit.ops.config import routes
from clusterkit.ops.state import app_environment
from clusterkit.runtime._deploy.environment import VARIABLE

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.ops.build.images import ComposeRelease
    from clusterkit.ops.build.release import Release
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.app_environment import AppEnvironment

    Tell = Callable[[str], None]

#: The Python that each Debian release has.
_PYTHONS: Final[dict[ComposeRelease, str]] = {"trixie": "3.13", "forky": "3.14"}
#: Debian's release whose package of Compose runs on the others, too.
_DEBIAN_OF_COMPOSE: Final = "trixie"
#: Label of the images: they can be found, and removed, by it.
LABEL: Final = "clusterkit.image"
_DIGITS: Final = 12
#: Seconds for making an image, packages fetched included; usually 5 to 20.
_BUILD_DEADLINE: Final = 900
#: Seconds the app may take to be imported, twice.
_IMPORT_DEADLINE: Final = 300
#: Lines of a failed build's output that are shown.
_TAIL: Final = 25


def target(debian: ComposeRelease) -> Target:
    """Return what releases for the Docker engine's containers of ``debian`` are built for."""
    return Target(_PYTHONS[debian], images.docker("info", "--format", "{{.Architecture}}").strip())


def cores() -> int:
    """Return the number of processor cores that containers have."""
    return int(images.docker("info", "--format", "{{.NCPU}}"))


def ensure(cluster: Cluster, release: Release, debian: ComposeRelease, tell: Tell) -> dict[str, str]:
    """Return the tags of the images broker, results and worker of ``debian``, building what is not there.

    A tag has a digest of all that goes in, so what is built already is found, and a change makes another.

    Raises:
        PreflightError: Debian's base image can be neither pulled nor made.
        ReleaseError: the app cannot be installed in the image.
        DeployError: another image could not be built.
    """
    base = images.docker("image", "inspect", "--format", "{{.Id}}", images.ensure_base(debian, tell)).strip()
    folder = cluster.root / "compose" / "images"
    tags = {name: _ensure(_Recipe(folder, name, debian, base), tell) for name in ("broker", "results")}
    besides = {"release.tar": release.archives[target(debian)]}
    arguments = {"RELEASE": release.id, "SYSTEM_PACKAGES": " ".join(cluster.system_packages)}
    recipe = _Recipe(folder, "worker", debian, base, arguments, besides)
    try:
        return {**tags, "worker": _ensure(recipe, tell)}
    except DeployError as error:
        raise ReleaseError(
            f"the app cannot be installed, so nothing was switched to it:\n{error}",
            next_step="correct the app, app_source or system_packages, and run the command again",
        ) from error


def release_of(tag: str) -> ComposeRelease:
    """Return the Debian release that the image ``tag`` is made of."""
    return next(debian for debian in images.COMPOSE_RELEASES if f":{debian}-" in tag)


@dataclass(frozen=True)
class _Recipe:
    """All that goes into an image."""

    folder: Path
    name: str
    debian: ComposeRelease
    base: str
    """The id of Debian's own image."""
    arguments: dict[str, str] = field(default_factory=dict)
    besides: dict[str, Path] = field(default_factory=dict)
    """Files that are not in the image's folder."""

    @property
    def files(self) -> dict[str, Path]:
        own = {file.name: file for file in (self.folder / self.name).iterdir()}
        return {**own, "start": self.folder / "start", **self.besides}

    @property
    def tag(self) -> str:
        digest = hashlib.sha256(f"{self.base} {sorted(self.arguments.items())}".encode())
        for name, file in sorted(self.files.items()):
            digest.update(f"{name} {file.stat().st_mode & 0o111:o} {file.stat().st_size}\n".encode())
            digest.update(file.read_bytes())
        return f"clusterkit-{self.name}:{self.debian}-{digest.hexdigest()[:_DIGITS]}"


def _ensure(recipe: _Recipe, tell: Tell) -> str:
    tag = recipe.tag
    if not images.docker("image", "ls", "--quiet", tag):
        tell(f"building the image {recipe.name} on Debian {recipe.debian}")
        with tempfile.TemporaryDirectory() as context:
            for name, file in recipe.files.items():
                shutil.copy(file, Path(context) / name)
            given = {"DEBIAN": recipe.debian, **recipe.arguments}
            arguments = (f"--build-arg={key}={value}" for key, value in given.items())
            _build(["--tag", tag, "--label", f"{LABEL}={recipe.name}", *arguments, context], recipe.name)
    return tag


def _build(options: list[str], name: str) -> None:
    done = subprocess.run(
        ["docker", "build", *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=_BUILD_DEADLINE,
    )
    if done.returncode:
        lines = "\n".join(f"  {line}" for line in end_of(done.stdout, _TAIL))
        raise DeployError(f"building the image {name} failed:\n{lines}")


def manifest(cluster: Cluster, image: str, release: str, environment: AppEnvironment) -> dict[str, Any]:
    """Import the app in the worker's ``image``, and return what it offers (`clusterkit.runtime.manifest`).

    Not while the image is built: it would keep the app's variables.

    Raises:
        ReleaseError: it cannot be imported.
    """
    python = f"/opt/clusterkit/releases/{release}/venv/bin/python"
    given = environment.to_ansible()[app_environment.COMMON]
    unpack = ["-I", "-m", "clusterkit.runtime.base.environment", python] if given else []
    command = [f"--entrypoint={python}", image, *unpack, "-m", "clusterkit.runtime.manifest"]
    arguments = [cluster.celery_app, *filter(None, [cluster.outbox])]
    try:
        # Docker takes the variable's value from its own environment: no command line shows it.
        said = images.docker(
            *("run", "--rm", "--network=none", "--env", VARIABLE, *command, *arguments),
            deadline=_IMPORT_DEADLINE,
            environment={**os.environ, VARIABLE: given},
        )
    except DeployError as error:
        raise ReleaseError(
            f"the app cannot be imported, so nothing was switched to it:\n{error}",
            next_step=routes.CORRECT_APP,
        ) from error
    found: dict[str, Any] = json.loads(said)
    return found


def run_hook(network: str, image: str, release: str, order: str) -> str:
    """Run an order of `clusterkit.runtime.base.hook` in the worker's ``image``, and return what it prints.

    Before the first `up` the project's ``network`` is not there, and the engine's usual one takes its place.
    """
    there = images.docker("network", "ls", "--quiet", "--filter", f"name=^{network}$")
    hardened = ("--init", "--read-only", "--tmpfs=/tmp", "--cap-drop=ALL", "--security-opt=no-new-privileges")
    return images.docker(
        *("run", "--rm", "--interactive", *hardened, f"--network={network if there else 'bridge'}"),
        "--workdir=/opt/clusterkit/worker",
        f"--entrypoint=/opt/clusterkit/releases/{release}/venv/bin/python",
        *(image, "-I", "-m", "clusterkit.runtime.base.hook"),
        deadline=None,  # each command has its own
        typed=order,
    )


def compose_command(root: Path, tell: Tell) -> list[str]:
    """Return how Docker Compose, version 2, is called; its package is fetched where it is missing.

    Debian 12 has version 1 only. The one program in Debian 13's package runs there too.

    Raises:
        PreflightError: it is not installed and cannot be fetched.
    """
    if _works("docker", "compose"):
        return ["docker", "compose"]
    tool = root / ".cluster" / "tools" / "docker-compose"
    if not tool.exists():
        tell("fetching Docker Compose from Debian's package")
        _fetch_compose(tool, images.ensure_base(_DEBIAN_OF_COMPOSE, tell))
    return [str(tool)]


def _works(*command: str) -> bool:
    done = subprocess.run([*command, "version", "--short"], capture_output=True, text=True, check=False)
    return done.returncode == 0 and done.stdout.strip().lstrip("v").startswith(("2.", "3.", "4.", "5."))


def _fetch_compose(tool: Path, base: str) -> None:
    script = (
        "cd /tmp && apt-get -qq update && apt-get -qq download docker-compose"
        " && dpkg -x docker-compose_*.deb . && cat usr/libexec/docker/cli-plugins/docker-compose"
    )
    tool.parent.mkdir(parents=True, exist_ok=True)
    unfinished = tool.with_suffix(".part")
    with unfinished.open("wb") as file:
        done = subprocess.run(
            ["docker", "run", "--rm", base, "sh", "-c", script],
            stdout=file,
            stderr=subprocess.PIPE,
            check=False,
        )
    if done.returncode:
        unfinished.unlink()
        raise PreflightError(
            "Docker Compose is not installed and could not be fetched",
            done.stderr.decode(errors="replace").strip().splitlines()[-_TAIL:],
            next_step="install docker-compose-plugin (Docker's package), or docker-compose-v2 (Ubuntu's)",
        )
    unfinished.chmod(0o755)
    unfinished.rename(tool)
