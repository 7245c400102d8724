"""Build the images in `compose/images/`, and find or fetch Docker Compose."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from clusterkit.ops.build import images
from clusterkit.ops.build.wheels import Target
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.common.output import end_of
from clusterkit.ops.config import routes
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime._config.app_choices import SCHEDULER_VARIABLE
from clusterkit.runtime._deploy.environment import VARIABLE

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.ops.build.images import ComposeRelease
    from clusterkit.ops.build.release import Release
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.credentials.app_environment import AppEnvironment
    from clusterkit.runtime.contract.manifest import Manifest

    Report = Callable[[str], None]

#: The Python version of each Debian release.
_PYTHONS: Final[dict[ComposeRelease, str]] = {"trixie": "3.13", "forky": "3.14"}
#: The Debian release to fetch Compose from. Its binary also runs on the other releases.
_DEBIAN_OF_COMPOSE: Final = "trixie"
#: Label for finding and removing these images.
LABEL: Final = "clusterkit.image"
_DIGITS: Final = 12
#: Timeout in seconds for building an image, including downloads. A build usually takes 5 to 20 s.
_BUILD_DEADLINE: Final = 900
#: Timeout in seconds for importing the app twice.
_IMPORT_DEADLINE: Final = 300
#: Number of output lines to show when a build fails.
_TAIL: Final = 25


def target(debian: ComposeRelease) -> Target:
    """Return the Python version and CPU architecture of containers that run the given Debian release."""
    return Target(_PYTHONS[debian], images.docker("info", "--format", "{{.Architecture}}").strip())


def cores() -> int:
    """Return the number of CPU cores available to containers."""
    return int(images.docker("info", "--format", "{{.NCPU}}"))


def memory() -> int:
    """Return the MiB of memory available to containers."""
    return int(images.docker("info", "--format", "{{.MemTotal}}")) // (1024 * 1024)


def ensure(cluster: Cluster, release: Release, debian: ComposeRelease, report: Report) -> dict[str, str]:
    """Build the broker, result store and worker images that are missing. Return all their tags by name.

    Each tag contains a digest of the build inputs, so an image is rebuilt only when its inputs change.

    Raises:
        PreflightError: The Debian base image cannot be pulled or built.
        ReleaseError: The app cannot be installed in the worker image.
        DeployError: The broker or result store image cannot be built.
    """
    base = images.docker(
        "image", "inspect", "--format", "{{.Id}}", images.ensure_base(debian, report)
    ).strip()
    folder = resources.KIT / "compose" / "images"

    def image(name: str, extra_files: dict[str, Path], **arguments: str) -> str:
        files = {file.name: file for file in (*(folder / name).iterdir(), folder / "start")} | extra_files
        tag = f"clusterkit-{name}:{debian}-{_digest(base, arguments, files)}"
        if not images.docker("image", "ls", "--quiet", tag):
            report(f"building the image {name} on Debian {debian}")
            with tempfile.TemporaryDirectory() as context:
                for file_name, file in files.items():
                    shutil.copy(file, Path(context) / file_name)
                options = (
                    f"--build-arg={key}={value}" for key, value in {"DEBIAN": debian, **arguments}.items()
                )
                _build(["--tag", tag, "--label", f"{LABEL}={name}", *options, context], name)
        return tag

    tags = {name: image(name, {}) for name in ("broker", "results")}
    archive = {"release.tar": release.archives[target(debian)]}
    packages = " ".join(cluster.system_packages)
    try:
        return {**tags, "worker": image("worker", archive, RELEASE=release.id, SYSTEM_PACKAGES=packages)}
    except DeployError as error:
        raise ReleaseError(
            f"the app cannot be installed in the image; the running release was not changed:\n{error}",
            next_step="fix the app, app_source or system_packages and run the command again",
        ) from error


def release_of(tag: str) -> ComposeRelease:
    """Return the Debian release that the image ``tag`` is based on."""
    return next(debian for debian in images.COMPOSE_RELEASES if f":{debian}-" in tag)


def _digest(base: str, arguments: dict[str, str], files: dict[str, Path]) -> str:
    """Return a digest of an image's inputs: the base image's id, build arguments and build context."""
    digest = hashlib.sha256(f"{base} {sorted(arguments.items())}".encode())
    for name, file in sorted(files.items()):
        digest.update(f"{name} {file.stat().st_mode & 0o111:o} {file.stat().st_size}\n".encode())
        digest.update(file.read_bytes())
    return digest.hexdigest()[:_DIGITS]


def _build(options: list[str], name: str) -> None:
    command, what = ["docker", "build", *options], f"the image {name}"
    done = images.run_build(command, what, _BUILD_DEADLINE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if done.returncode:
        lines = "\n".join(f"  {line}" for line in end_of(done.stdout, _TAIL))
        raise DeployError(
            f"building {what} failed:\n{lines}",
            next_step="fix the error in the build output; if a download failed, check that containers can"
            " reach Debian's package repositories",
        )


def manifest(cluster: Cluster, image: str, release: str, environment: AppEnvironment) -> Manifest:
    """Import the Celery app in a container of ``image``, and return a description of the app and its tasks.

    The import is not part of the image build, because the image would retain the app's environment variables.

    Raises:
        ReleaseError: The app cannot be imported.
    """
    python = f"/opt/clusterkit/releases/{release}/venv/bin/python"
    given = environment.to_ansible()[app_environment.COMMON]
    unpack = ["-I", "-m", "clusterkit.runtime._deploy.environment", python] if given else []
    command = [f"--entrypoint={python}", image, *unpack, "-m", "clusterkit.runtime._deploy.manifest"]
    command.insert(0, f"--env={SCHEDULER_VARIABLE}={cluster.app_scheduler}")
    arguments = [cluster.celery_app, *filter(None, [cluster.outbox])]
    try:
        # Passed through Docker's environment, so that the value does not appear on a command line.
        output = images.docker(
            *("run", "--rm", "--network=none", "--env", VARIABLE, *command, *arguments),
            deadline=_IMPORT_DEADLINE,
            environment={**os.environ, VARIABLE: given},
        )
    except DeployError as error:
        raise routes.import_failure(
            "the app cannot be imported; the running release was not changed:", str(error)
        ) from error
    found: Manifest = json.loads(output)
    return found


def run_hook(network: str, image: str, release: str, order: str) -> str:
    """Run a deployment hook, such as a database migration, in a container of ``image``. Return its output.

    ``order`` describes the hook, and is passed to `clusterkit.runtime._deploy.hook` on stdin. If ``network``
    does not exist yet, the container uses Docker's default bridge network.
    """
    exists = images.docker("network", "ls", "--quiet", "--filter", f"name=^{network}$")
    hardened = ("--init", "--read-only", "--tmpfs=/tmp", "--cap-drop=ALL", "--security-opt=no-new-privileges")
    return images.docker(
        *("run", "--rm", "--interactive", *hardened, f"--network={network if exists else 'bridge'}"),
        "--workdir=/opt/clusterkit/worker",
        f"--entrypoint=/opt/clusterkit/releases/{release}/venv/bin/python",
        *(image, "-I", "-m", "clusterkit.runtime._deploy.hook"),
        deadline=None,  # Each hook command has its own timeout.
        stdin=order,
    )


def compose_command(root: Path, report: Report) -> list[str]:
    """Return the command that runs Docker Compose 2 or later, downloading Compose if necessary.

    Compose is downloaded from Debian 13's package. That binary also runs on Debian 12.

    Raises:
        PreflightError: Compose is not installed and cannot be fetched.
    """
    if _works("docker", "compose"):
        return ["docker", "compose"]
    tool = root / ".cluster" / "tools" / "docker-compose"
    if not tool.exists():
        report("fetching Docker Compose from Debian's package")
        _fetch_compose(tool, images.ensure_base(_DEBIAN_OF_COMPOSE, report))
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
    temporary = tool.with_suffix(".part")
    with temporary.open("wb") as file:
        done = subprocess.run(
            ["docker", "run", "--rm", base, "sh", "-c", script],
            stdout=file,
            stderr=subprocess.PIPE,
            check=False,
        )
    if done.returncode:
        temporary.unlink()
        raise PreflightError(
            "Docker Compose is not installed and could not be fetched",
            done.stderr.decode(errors="replace").strip().splitlines()[-_TAIL:],
            next_step="install docker-compose-plugin (Docker's package), or docker-compose-v2 (Ubuntu's)",
        )
    temporary.chmod(0o755)
    temporary.rename(tool)
