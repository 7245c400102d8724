"""Set up the Docker engine, and pull or build images for test hosts, package downloads and Compose."""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final, Literal, get_args
lazy from collections.abc import Callable

from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import DeployError, PreflightError

type Report = Callable[[str], None]

Release = Literal["trixie", "bookworm", "forky"]
#: The Debian releases that images can be built on. The first is the default.
RELEASES: Final[tuple[Release, ...]] = get_args(Release)
#: The releases that the Compose project supports. Debian 12 has no Valkey.
ComposeRelease = Literal["trixie", "forky"]
COMPOSE_RELEASES: Final[tuple[ComposeRelease, ...]] = get_args(ComposeRelease)
#: Seconds to wait for another process to release apt's lock.
APT_LOCK_TIMEOUT: Final = 300
#: Seconds to wait for the Docker engine to start.
ENGINE_DEADLINE: Final = 60
#: Seconds to pull a 30 MB base image. Docker itself reports an unreachable registry after 15.
PULL_DEADLINE: Final = 300
#: Seconds to build an image, including package downloads. It usually takes 10 to 40.
BUILD_DEADLINE: Final = 900
#: This directory exists if systemd is running.
SYSTEMD: Final = Path("/run/systemd/system")
_LOG_TAIL: Final = 15


def docker(
    *arguments: str, deadline: float | None = 60, environment: dict[str, str] | None = None, stdin: str = ""
) -> str:
    """Run `docker ARGUMENTS` and return its output. ``environment`` replaces the inherited environment.

    Raises:
        DeployError: the command failed, or took more than ``deadline`` seconds.
    """
    done = _run("docker", *arguments, deadline=deadline, environment=environment, stdin=stdin)
    if done.returncode:
        raise DeployError(f"docker {arguments[0]} failed: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def run_build(
    command: list[str], what: str, deadline: float, **streams: Any
) -> subprocess.CompletedProcess[str]:
    """Run a ``command`` that builds ``what`` from Debian packages. ``streams`` go to `subprocess.run`.

    Raise `DeployError` after ``deadline`` seconds. The caller must check the exit code.
    """
    try:
        return subprocess.run(command, text=True, errors="replace", timeout=deadline, check=False, **streams)
    except subprocess.TimeoutExpired as error:
        raise DeployError(
            f"building {what} timed out after {deadline} s",
            next_step="a package download may have stalled: check that containers can reach Debian's package"
            " repositories, then try again",
        ) from error


def engine_problem() -> str:
    """Return the reason why the Docker engine is unreachable, or an empty string if it responds."""
    done = _run("docker", "version", "--format", "{{.Server.Version}}", deadline=30)
    return (done.stderr.strip() or "docker version failed") if done.returncode else ""


def ensure_engine(log: Path, report: Report) -> None:
    """Check that the Docker engine responds. When run as root, install or start the engine if needed.

    Without systemd, the engine is started in the background and logs to ``log``.

    Raises:
        PreflightError: the engine is unreachable, and could not be installed or started.
    """
    problem = engine_problem()
    if not problem:
        return
    if not sys.platform.startswith("linux"):
        raise PreflightError(
            "cannot connect to Docker", [problem], next_step="start Docker Desktop or your Docker engine"
        )
    if os.geteuid() != 0 or os.environ.get("DOCKER_HOST"):
        raise PreflightError("cannot connect to Docker", [problem], next_step=_advice(problem))
    if not shutil.which("dockerd"):
        install("docker.io", report=report)
    if engine_problem():
        report("starting the Docker engine")
        _start_engine(log)


def install(*packages: str, report: Report) -> None:
    """Install ``packages`` on this machine with apt-get, or raise `PreflightError`. Requires root."""
    names = " ".join(packages)
    if not shutil.which("apt-get"):
        raise PreflightError(
            f"cannot install {names}: this machine has no apt-get",
            next_step="install the equivalent with this system's package manager, then run the command again",
        )
    report(f"installing {names}")
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    wait = f"DPkg::Lock::Timeout={APT_LOCK_TIMEOUT}"
    for command in (["update"], ["install", "--yes", *packages]):
        done = _run("apt-get", "-qq", "-o", wait, *command, deadline=BUILD_DEADLINE, environment=environment)
        if done.returncode:
            raise PreflightError(
                f"{names} could not be installed: apt-get {command[0]} failed",
                _tail(done.stderr),
                next_step=f"fix the error that apt-get reported, then run: apt-get install {names}",
            )


def ensure_image(name: str, release: str, report: Report) -> str:
    """Build the image `compose/images/NAME` on Debian ``release`` if necessary, and return its tag.

    The tag contains a digest of the build context and the base image, so any change triggers a new build.

    Raises:
        PreflightError: the base image cannot be pulled or created.
        DeployError: the build failed.
    """
    base = ensure_base(release, report)
    context = resources.KIT / "compose" / "images" / name
    tag = f"clusterkit-{name}:{release}-{_digest(context, docker('image', 'inspect', '-f', '{{.Id}}', base))}"
    if not _image_exists(tag):
        report(f"building the image {name} on Debian {release}")
        docker(
            *("build", "--quiet", "--build-arg", f"DEBIAN={release}", "--tag", tag, str(context)),
            deadline=BUILD_DEADLINE,
        )
    return tag


def ensure_base(release: str, report: Report) -> str:
    """Return the tag of Debian's slim image for ``release``. Pull the image if it is missing.

    If the pull fails, create the image with debootstrap.

    Raises:
        PreflightError: the image can be neither pulled nor created with debootstrap.
    """
    tag = f"debian:{release}-slim"
    if _image_exists(tag):
        return tag
    report(f"pulling {tag}")
    try:
        docker("pull", "--quiet", tag, deadline=PULL_DEADLINE)
    except DeployError as error:
        if os.geteuid() != 0:
            raise PreflightError(
                f"cannot pull the image {tag}, and only root can create it with debootstrap",
                [error],
                next_step="give Docker a registry it can reach (registry-mirrors in /etc/docker/daemon.json),"
                " or run this command once as root",
            ) from error
        _debootstrap(release, tag, report)
    return tag


def _debootstrap(release: str, tag: str, report: Report) -> None:
    if not shutil.which("debootstrap"):
        install("debootstrap", "debian-archive-keyring", report=report)
    report(f"no registry is reachable: creating {tag} with debootstrap")
    # Avoid /tmp, which may be mounted nodev or be too small.
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="clusterkit-debian-") as folder:
        system = Path(folder, "system")  # the temporary folder itself has mode 0700
        # The sid script works for all releases, including those newer than debootstrap itself.
        command = ("debootstrap", "--variant=minbase", release, str(system), "", "sid")
        done = _run(*command, deadline=BUILD_DEADLINE)
        if done.returncode:
            raise PreflightError(
                f"cannot pull the image {tag}, and creating it with debootstrap failed",
                _tail(done.stdout + done.stderr),
                next_step="give this machine access to an image registry or to a Debian mirror",
            )
        # Debian testing's package lists expire after a week. If this machine's apt accepts older ones, as for
        # a frozen mirror, the image must accept them too.
        age = _run("apt-config", "dump", "Acquire::Check-Valid-Until", deadline=30).stdout
        (system / "etc" / "apt" / "apt.conf.d" / "age-of-lists").write_text(age, encoding="ascii")
        _import(system, tag)


def _import(folder: Path, tag: str) -> None:
    excluded = ("./dev/*", "./var/cache/apt/archives/*.deb", "./var/lib/apt/lists/*")
    options = ["--numeric-owner", *(f"--exclude={pattern}" for pattern in excluded)]
    with subprocess.Popen(["tar", "-C", folder, *options, "-c", "."], stdout=subprocess.PIPE) as packed:
        done = subprocess.run(
            ["docker", "import", "--change", 'CMD ["bash"]', "-", tag],
            stdin=packed.stdout,
            capture_output=True,
            text=True,
            check=False,
        )
    if done.returncode or packed.returncode:
        raise DeployError(
            f"docker import of {tag} failed: {done.stderr.strip()}",
            next_step="check that `docker info` works and the disk is not full, then run the command again",
        )


def _start_engine(log: Path) -> None:
    engine = None
    if SYSTEMD.is_dir():
        log_command = "journalctl -u docker"
        _run("systemctl", "start", "docker", deadline=ENGINE_DEADLINE)
    else:
        log_command = f"tail {log}"
        engine = _start_in_background(log)
    if until(lambda: not engine_problem() or _has_exited(engine), ENGINE_DEADLINE) and not engine_problem():
        return
    log_tail = _tail(log.read_text(errors="replace")) if engine else ()
    raise PreflightError(
        "the Docker engine was started but is not responding", log_tail, next_step=log_command
    )


def _start_in_background(log: Path) -> subprocess.Popen[bytes]:
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as output:
        # A new session lets the engine outlive this command, even after Ctrl-C.
        return subprocess.Popen(
            ["dockerd"],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


def _has_exited(process: subprocess.Popen[bytes] | None) -> bool:
    return process is not None and process.poll() is not None


def until(condition: Callable[[], bool], seconds: float, pause: float = 0.1) -> bool:
    """Poll ``condition`` every ``pause`` seconds. Return whether it became true within ``seconds``."""
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(pause)
    return True


def _image_exists(tag: str) -> bool:
    return _run("docker", "image", "inspect", tag, deadline=30).returncode == 0


def _digest(context: Path, base: str) -> str:
    digest = hashlib.sha256(base.encode())
    for file in sorted(path for path in context.rglob("*") if path.is_file()):
        content = file.read_bytes()
        digest.update(
            f"{file.relative_to(context)} {file.stat().st_mode & 0o111:o} {len(content)}\n".encode()
        )
        digest.update(content)
    return digest.hexdigest()[:12]


def _advice(problem: str) -> str:
    if "permission denied" in problem:
        return "sudo usermod -aG docker $USER, and log in again"
    if os.environ.get("DOCKER_HOST"):
        return f"DOCKER_HOST is {os.environ['DOCKER_HOST']}: start the engine there, or unset it"
    if shutil.which("dockerd"):
        return "sudo systemctl start docker"
    return "sudo apt-get install docker.io && sudo usermod -aG docker $USER, and log in again"


def _tail(text: str) -> list[str]:
    return text.strip().splitlines()[-_LOG_TAIL:]


def _run(
    *command: str, deadline: float | None, environment: dict[str, str] | None = None, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a command. Report a missing command or a timeout with a shell's exit codes, 127 and 124."""
    try:
        return subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=deadline,
            env=environment,
            umask=0o022,  # files in an image must be readable by all of its users
        )
    except FileNotFoundError:
        return subprocess.CompletedProcess(command, 127, "", f"{command[0]}: command not found")
    except subprocess.TimeoutExpired:
        message = f"{' '.join(command[:2])} timed out after {deadline:g} s"
        return subprocess.CompletedProcess(command, 124, "", message)
