"""Build the images in `compose/images/`, and find or fetch Docker Compose."""

import hashlib
import json
import os
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Mapping

from clusterkit.ops.build import images, import_failure
from clusterkit.ops.build.wheels import Target
from clusterkit.ops.common import durable, resources
from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.common.output import end_of
from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.sharing import layer
from clusterkit.runtime.core.config.app_choices import SCHEDULER_VARIABLE
from clusterkit.runtime.release.environment import VARIABLE
lazy from clusterkit.ops.build.images import ComposeRelease
lazy from clusterkit.ops.build.release import Release
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.runtime.contract.manifest import Manifest

type Report = Callable[[str], None]

#: The Python version of each Debian release.
_PYTHONS: Final[frozendict[ComposeRelease, str]] = frozendict({"trixie": "3.13", "forky": "3.14"})
#: The Debian release to fetch Compose from. Its binary also runs on the other releases.
_DEBIAN_OF_COMPOSE: Final = "trixie"
#: Image, which is also a stage of its Dockerfile -> its build context in `compose/images/`.
CONTEXTS: Final = {"broker": "broker", "results": "results", "flower": "worker", "worker": "worker"}
#: The folders below `releases` with the app's and Flower's environments. They are not named after the
#: release, so that releases share the layer with the dependencies.
APP_FOLDER: Final = "current"
HELPERS_FOLDER: Final = "helpers"
_PYTHON: Final = f"/opt/clusterkit/releases/{APP_FOLDER}/venv/bin/python"
_DIGITS: Final = 12
#: Timeout in seconds for building an image, including downloads. A build usually takes 5 to 20 s.
_BUILD_DEADLINE: Final = 900
#: Timeout in seconds for importing the app twice.
_IMPORT_DEADLINE: Final = 300
#: Number of output lines to show when a build fails.
_TAIL: Final = 25


def target(debian: ComposeRelease, machine: str = "") -> Target:
    """Return the platform of containers with a Debian release. ``machine`` defaults to the engine's CPU."""
    machine = machine or images.docker("info", "--format", "{{.Architecture}}").strip()
    return Target(_PYTHONS[debian], "aarch64" if machine == "arm64" else machine)  # macOS's name


def memory() -> int:
    """Return the MiB of memory available to containers."""
    return int(images.docker("info", "--format", "{{.MemTotal}}")) // (1024 * 1024)


@dataclass(frozen=True)
class Sources:
    """What the images are built from: ``files`` by `CONTEXT/PATH`, and the build ``arguments`` by image."""

    debian: ComposeRelease
    files: dict[str, bytes]
    arguments: dict[str, dict[str, str]]


def sources(cluster: Cluster, release: Release, debian: ComposeRelease) -> Sources:
    """Return the build contexts for ``release``, which was built for one platform."""
    folder = resources.KIT / "compose" / "images"
    files = {
        f"{context}/{file.name}": file.read_bytes()
        for context in CONTEXTS.values()
        for file in (*(folder / context).iterdir(), folder / "start")
    }
    (archive,) = release.archives.values()
    members = {name: file.read() for name, file in layer.members(archive)}
    app = members["app.txt"].decode().strip()
    files[f"worker/wheels/app/{app}"] = members.pop(app)
    files["worker/wheels/app/release"] = f"{release.id}\n".encode()
    for name, content in members.items():
        if name.startswith("helpers/"):
            files[f"worker/wheels/{name}"] = content
        elif not name.endswith(".txt"):  # those lists change with the app's version
            files[f"worker/wheels/dependencies/{name}"] = content
    server: dict[str, str] = {"DEBIAN": debian}
    flower = server | {"SYSTEM_PACKAGES": " ".join(cluster.system_packages)}
    worker = flower | {"WRITABLE": " ".join(writable(cluster))}
    return Sources(debian, files, {"broker": server, "results": server, "flower": flower, "worker": worker})


def writable(cluster: Cluster) -> list[str]:
    """Return the directories that any worker node may write to."""
    return sorted({path for node in cluster.worker_nodes for path in cluster.writable_by(node)})


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write each of ``files`` atomically, unless it is unchanged. Any user of a container can read them."""
    for name, content in files.items():
        path = folder / name
        mode = 0o755 if content.startswith(b"#!") else 0o644
        for parent in reversed(path.parents):
            if not parent.exists():
                durable.make_directory(parent)
                parent.chmod(0o755)
        if not path.exists() or path.read_bytes() != content:
            durable.write(path, content, mode)
        path.chmod(mode)


def ensure(sources: Sources, report: Report) -> dict[str, str]:
    """Build the images that are missing. Return all their tags by name.

    Each tag contains a digest of the build inputs, so an image is rebuilt only when its inputs change.

    Raises:
        PreflightError: The Debian base image cannot be pulled or built.
        ReleaseError: The app cannot be installed in the worker image.
        DeployError: The broker or result store image cannot be built.
    """
    debian = sources.debian
    base = images.docker("image", "inspect", "--format", "{{.Id}}", images.ensure_base(debian, report))

    def image(name: str, *unused: str) -> str:
        files = {
            path: content
            for path, content in sources.files.items()
            if path.startswith(f"{CONTEXTS[name]}/") and not path.startswith(unused)
        }
        tag = f"clusterkit-{name}:{debian}-{_digest(base, sources.arguments[name], files)}"
        if not images.docker("image", "ls", "--quiet", tag):
            report(f"building the image {name} on Debian {debian}")
            options = [f"--tag={tag}", f"--target={name}"]
            options += [f"--build-arg={key}={value}" for key, value in sources.arguments[name].items()]
            with tempfile.TemporaryDirectory() as folder:
                write_files(Path(folder), files)
                _build([*options, f"{folder}/{CONTEXTS[name]}"], name)
        return tag

    tags = {name: image(name) for name in ("broker", "results")}
    try:
        tags["worker"] = image("worker")
    except DeployError as error:
        raise ReleaseError(
            f"the app cannot be installed in the image; the running release was not changed:\n{error}",
            next_step="fix the app, app_source or system_packages and run the command again",
        ) from error
    return tags | {"flower": image("flower", "worker/wheels/app/", "worker/wheels/dependencies/")}


def release_in(text: str) -> ComposeRelease | None:
    """Return the Debian release of the image tags in ``text``, or None if it has no such tag."""
    return next((debian for debian in images.COMPOSE_RELEASES if f":{debian}-" in text), None)


def _digest(base: str, arguments: dict[str, str], files: dict[str, bytes]) -> str:
    """Return a digest of an image's inputs: the base image's id, build arguments and build context."""
    digest = hashlib.sha256(f"{base} {sorted(arguments.items())}".encode())
    for name, content in sorted(files.items()):
        digest.update(f"{name} {len(content)}\n".encode())
        digest.update(content)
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


def manifest(cluster: Cluster, image: str, environment: AppEnvironment) -> Manifest:
    """Import the Celery app in a container of ``image``, and return a description of the app and its tasks.

    The import is not part of the image build, because the image would retain the app's environment variables.

    Raises:
        ReleaseError: The app cannot be imported.
    """
    given = environment.to_ansible()[app_environment.COMMON]
    unpack = ["-I", "-m", "clusterkit.runtime.release.environment", _PYTHON] if given else []
    command = [f"--entrypoint={_PYTHON}", image, *unpack, "-m", "clusterkit.runtime.release.manifest"]
    command.insert(0, f"--env={SCHEDULER_VARIABLE}={cluster.app_scheduler}")
    try:
        # Passed through Docker's environment, so that the value does not appear on a command line.
        output = images.docker(
            *("run", "--rm", "--network=none", "--env", VARIABLE, *command, cluster.celery_app),
            deadline=_IMPORT_DEADLINE,
            environment={**os.environ, VARIABLE: given},
        )
    except DeployError as error:
        raise import_failure.explain(
            "the app cannot be imported; the running release was not changed:", str(error), cluster
        ) from error
    found: Manifest = json.loads(output)
    return found


def run_hook(network: str, image: str, order: str) -> str:
    """Run a deployment hook, such as a database migration, in a container of ``image``. Return its output.

    ``order`` describes the hook, and is passed to `clusterkit.runtime.release.hook` on stdin. If ``network``
    does not exist yet, the container uses Docker's default bridge network.
    """
    exists = images.docker("network", "ls", "--quiet", "--filter", f"name=^{network}$")
    hardened = ("--init", "--read-only", "--tmpfs=/tmp", "--cap-drop=ALL", "--security-opt=no-new-privileges")
    return images.docker(
        *("run", "--rm", "--interactive", *hardened, f"--network={network if exists else 'bridge'}"),
        "--workdir=/opt/clusterkit/worker",
        f"--entrypoint={_PYTHON}",
        *(image, "-I", "-m", "clusterkit.runtime.release.hook"),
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
    durable.move(temporary, tool)
