#!/usr/bin/env python3
"""Runs a test tier (`tests/run.py TARGET`), after installing the system packages that the tier needs.

`make test` needs none. The other tiers need a browser, a database, CPython's own tests, Prometheus or a
Docker engine. A test is skipped if its package cannot be installed; in CI it fails.

This process outlives pytest, and kills what an interrupted run has left. Fixtures cannot do that: xdist gives
them only ten seconds, and a signal may arrive while they deploy or tear down.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import functools
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from clusterkit.ops.build import conda
from clusterkit.ops.common.makeflags import command_line_variables

ROOT = Path(__file__).resolve().parents[1]
#: `tests/support/servers/prometheus.py` expects Prometheus here.
PROMETHEUS = ROOT / ".cluster" / ".prometheus"
#: With cgroup v1, all containers together get the CPU share of one session, and each local server is a
#: session. The lab's hosts get seven shares, so that other tests do not starve them.
CONTAINERS = Path("/sys/fs/cgroup/cpu/docker")
AS_ROOT = [] if os.geteuid() == 0 else ["sudo", "-n"]
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
LONG_TARGETS = ("test-long", "test-release")
#: Weblate's dependency borgbackup has no wheels (docs/known-apps.md).
WEBLATE_BUILD_PACKAGES = (
    "build-essential pkg-config libacl1-dev liblz4-dev libssl-dev libxxhash-dev libzstd-dev"
)
#: From <linux/prctl.h>.
PR_SET_CHILD_SUBREAPER = 36


def main() -> None:
    """Run pytest for the tier, or for the tests that TESTS names, and exit with its code."""
    os.chdir(ROOT)
    sys.path[:0] = [str(ROOT), str(ROOT / "tests/apps/modules")]
    target = sys.argv[1]
    variables = command_line_variables(os.environ.get("MAKEFLAGS", ""))
    named = shlex.split(variables.get("TESTS", ""))
    options = []
    if target in LONG_TARGETS:
        options += ["--override-ini=timeout=5400", f"--shard={variables.get('SHARD', '1/1')}"]
    if target == "test" and not named:  # each test process would spend half a second on importing them
        options += ["-pno:celery", "-pno:docker_tools"]
    if target == "test-release":
        os.environ["CI"] = "true"  # a missing requirement must fail a release's test, not skip it
    if "--collect-only" not in named:
        _provide(target, named)
    if pins := os.environ.get("TEST_VERSIONS", "").split():
        os.environ["PYTHONPATH"] = str(_install_versions(pins))
    pytest = str(Path(sys.executable).parent / "pytest")
    os.environ["TEST_TIER"] = target
    sys.exit(supervise([pytest, *options, *named]))


def supervise(command: list[str]) -> int:
    """Run ``command``, and return its exit code. If it was interrupted, kill the processes that it left."""
    if sys.platform == "linux":  # a daemon becomes a child of this process, instead of init
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    signals: list[int] = []

    def interrupt(number: int, _frame: object) -> None:
        signals.append(number)
        if number != signal.SIGINT:  # Ctrl-C also reaches pytest, and a second signal would end its teardown
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, signal.SIGINT)

    child = os.posix_spawn(command[0], command, os.environ)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number == signal.SIGINT or signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, interrupt)
    while (exited := os.wait())[0] != child:  # like init, so that no daemon remains as a zombie
        pass
    code = os.waitstatus_to_exitcode(exited[1])
    if signals or code not in {0, 1}:  # 1 means that tests have failed
        # The children of each killed process become children of this one.
        while leftovers := [process for process in psutil.Process().children() if not _stays(process)]:
            for process in leftovers:
                process.kill()
                os.waitpid(process.pid, 0)
    return code if code >= 0 else 128 - code


def _stays(process: psutil.Process) -> bool:
    """Return whether a process belongs to Docker, another user, or a broker that TEST_RABBITMQ keeps."""
    try:
        name, home = process.name(), Path(process.environ().get("CLUSTERKIT_HOME", "/"))
    except psutil.Error as error:
        return isinstance(error, psutil.AccessDenied)
    if name.startswith(("dockerd", "containerd")):
        return True
    kept_broker = os.environ.get("TEST_RABBITMQ")
    return bool(kept_broker and home.is_relative_to(Path(kept_broker).resolve()))


def _install_versions(pins: list[str]) -> Path:
    """Install these packages and their dependencies into a new directory, and return the directory."""
    target = ROOT / ".cluster" / ".versions" / "_".join(pins).replace("==", "-")
    if not target.exists():
        pip = [
            sys.executable,
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-warn-conflicts",
            "--target",
            str(target),
        ]
        subprocess.run([*pip, *pins], check=True)
    return target


def _provide(target: str, named: list[str]) -> None:
    """Install what the target's tests need, or the named tests of other tiers."""
    paths = " ".join(named)
    if target == "test" and not named:
        _provide_servers()
    whole_long = target in LONG_TARGETS and "tests/" not in paths
    if os.environ.get("CI") and (target == "test-hosts" or whole_long or _names_host_tests(named)):
        _provide_engine()
    if (
        target in {"test-component", "test-integration"}
        or whole_long
        or "tests/integration" in paths
        or "tests/component" in paths
        or "test_slow_alerts" in paths  # it runs Prometheus on this machine
    ):
        _provide_packages()
    if target == "test-long" and (whole_long or "test_known_apps" in paths):
        _install(WEBLATE_BUILD_PACKAGES, "the tests of Weblate")


def _names_host_tests(named: list[str]) -> bool:
    from tests.support.suite import tiers  # noqa: PLC0415 - found only after `main` has extended the path

    return any(tiers.tier_of_path(Path(word)) == "test-hosts" for word in named)


def _provide_servers() -> None:
    """Download RabbitMQ and Valkey before a test waits for them. Exit if there are none."""
    from tests.support.servers import testservers  # noqa: PLC0415 - found only after `main` has extended the path

    try:
        testservers.programs()
    except conda.UnavailableError as error:
        sys.exit("\n".join([f"error: {error}", *error.__notes__]))


def _provide_packages() -> None:
    if not any(map(shutil.which, ("chromium-headless-shell", "chromium"))):
        _install("chromium-headless-shell", "the tests of Flower's pages")
    if not Path("/usr/lib/postgresql").exists():
        _install("postgresql", "the tests of a Django project")
    if not all(map(shutil.which, ("jq", "curl", "gpg", "gpg-agent"))):
        _install("jq curl gpg gpg-agent", "the tests of a documented hook and of a signed apt repository")
    if not shutil.which("nft"):
        _install("nftables", "the test of the firewall rules")
    if not Path("/usr/sbin/haproxy").exists():
        _install("haproxy", "the tests of a provider's servers")
    for package in ("prometheus", "prometheus-alertmanager"):
        if not (PROMETHEUS / "usr" / "bin" / package).exists():
            _unpack(package, PROMETHEUS, "the tests of alerts")
    # Debian's Alertmanager does not start without its default templates at this path.
    templates = Path("/usr/share/prometheus/alertmanager")
    if not templates.exists():
        files = PROMETHEUS.glob("usr/share/prometheus/alertmanager/*.tmpl")
        subprocess.run([*AS_ROOT, "install", "-Dm644", "-t", templates, *files], check=False)
    import cpython_tests  # noqa: PLC0415 - found only after `main` has extended the path

    try:
        cpython_tests.modules()
    except ModuleNotFoundError:
        package = f"lib{cpython_tests.PYTHON}-testsuite"  # only Debian unstable has the newest Python
        _unpack(package, cpython_tests.UNPACKED, "the tests of the executor", suite="sid")


@contextlib.contextmanager
def _apt_lock() -> Iterator[None]:
    """Serialize apt calls between the tiers of this checkout: apt fails if it is already running."""
    with Path(__file__).open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _provide_engine() -> None:
    """Set up the Docker engine and the base image now, so that test processes do not race to do it."""
    from clusterkit.ops.build import images  # noqa: PLC0415 - slow import that unit tests do not need

    with _apt_lock():
        images.ensure_engine(ROOT / ".cluster" / "docker.log", _log)
        images.ensure_base(images.RELEASES[0], _log)
    with contextlib.suppress(OSError):  # the cgroup does not exist, or is not writable
        CONTAINERS.mkdir(exist_ok=True)
        (CONTAINERS / "cpu.shares").write_text(str(7 * 1024), encoding="ascii")


def _install(packages: str, purpose: str) -> None:
    """Install ``packages``, which are separated by spaces."""
    _log(f"installing {packages} for {purpose}")
    try:
        _update_lists()
        _apt("install", "--no-install-recommends", *packages.split())
    except (OSError, subprocess.CalledProcessError) as error:
        _log(f"{packages} could not be installed, those tests will be skipped: {_last_error_line(error)}")


@functools.cache
def _update_lists() -> None:
    _apt("update")


def _unpack(package: str, place: Path, purpose: str, suite: str = "") -> None:
    """Extract a package into ``place`` without installing it, so that its service is not started.

    ``suite`` names another suite of this machine's Debian mirror.
    """
    _log(f"fetching {package} for {purpose}")
    try:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "lists").mkdir()
            apt = ["apt-get", f"--option=Dir::State::Lists={folder}/lists", f"--option=Dir::Cache={folder}"]
            subprocess.run([*apt, "update"], check=False, capture_output=True)  # other sources may fail
            if suite:
                targets = [*apt, "indextargets", "--format=$(REPO_URI)", "Label: Debian"]
                mirror = subprocess.check_output(targets, text=True).partition("\n")[0]
                Path(folder, "own.list").write_text(
                    f"deb [signed-by={KEYRING}] {mirror} {suite} main", "utf-8"
                )
                apt += [
                    f"--option=Dir::Etc::SourceList={folder}/own.list",
                    "--option=Dir::Etc::SourceParts=-",
                ]
                subprocess.run([*apt, "update"], check=True, capture_output=True)
            subprocess.run([*apt, "download", package], cwd=folder, check=True, capture_output=True)
            (file,) = Path(folder).glob("*.deb")
            place.parent.mkdir(parents=True, exist_ok=True)  # a fresh clone has none
            subprocess.run(["dpkg-deb", "--extract", file, place], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        _log(f"{package} could not be fetched, those tests will be skipped: {_last_error_line(error)}")


def _apt(*arguments: str) -> None:
    """Run apt-get, with two retries: another process may hold its lock, or a mirror may be busy."""
    apt = [*AS_ROOT, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-y", "-qq"]
    for pause in (5, 20, 0):
        with _apt_lock():
            done = subprocess.run([*apt, *arguments], check=not pause, capture_output=True)
        if not done.returncode:
            return
        time.sleep(pause)


def _last_error_line(error: OSError | subprocess.CalledProcessError) -> str:
    output: bytes = getattr(error, "stderr", None) or str(error).encode()
    return output.decode(errors="replace").strip().rpartition("\n")[2]


def _log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
