#!/usr/bin/env python3
"""Runs the tests of `make test` or `make test-long`, and first provides what they need of the distribution.

Unit tests need nothing. The others may need a browser, a database, CPython's own tests, Prometheus and, in
CI, a Docker engine: what cannot be had without root is skipped, with that as the reason; in CI it fails.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from clusterkit.ops.common.makeflags import given

ROOT = Path(__file__).resolve().parents[1]
WHOLE = ["tests"]
#: Where `tests/support/prometheus.py` looks for it.
PROMETHEUS = ROOT / ".cluster" / ".prometheus"
#: With cgroup v1 all containers together get as much of the cores as one session, and each server on this
#: machine is a session. So the lab's seven hosts get seven shares, or its tests wait for all others.
CONTAINERS = Path("/sys/fs/cgroup/cpu/docker")
#: A whole run has three processes (tests/conftest.py) and says what took longest. It ends at the fifth
#: failure: on a cluster that one test broke each later one waits out its deadline, and buries the first.
FOR_A_WHOLE_RUN = ["--numprocesses", "3", "--durations", "40", "--maxfail", "5"]


def main() -> None:
    """Become pytest, with the options of the command line if it has any."""
    os.chdir(ROOT)
    wanted = shlex.split(given(os.environ.get("MAKEFLAGS", "")).get("TESTS", "")) or WHOLE
    places = [word.partition("::")[0].removeprefix("./").rstrip("/") for word in wanted if "tests" in word]
    if any(not place.startswith("tests/unit") for place in places):
        _provide(places)
    pytest = str(Path(sys.executable).parent / "pytest")
    options = sys.argv[1:] or (FOR_A_WHOLE_RUN if wanted == WHOLE else [])
    os.execv(pytest, [pytest, *options, *wanted])  # noqa: S606


def _provide(places: list[str]) -> None:
    if os.environ.get("CI"):
        _provide_engine()
    if any(place == "tests" or place.startswith("tests/integration") for place in places):
        if not shutil.which("chromium"):
            _install("chromium", "the tests of Flower's pages")
        if not Path("/usr/lib/postgresql").exists():
            _install("postgresql", "the tests of a Django project")
        if not PROMETHEUS.exists():
            _unpack("prometheus", PROMETHEUS, "the tests of alerts")
        sys.path.insert(0, str(ROOT / "tests" / "support"))
        try:
            import cpython_tests  # noqa: PLC0415 - which is what may be missing

            cpython_tests.modules()
        except Exception:  # noqa: BLE001 - whatever is missing, the package has it
            version = f"{sys.version_info.major}.{sys.version_info.minor}"
            _install(f"libpython{version}-testsuite", "the tests of the executor")


def _provide_engine() -> None:
    """Have an engine and the base image, or two processes of the tests would make it at the same time."""
    from clusterkit.ops.supply import images  # noqa: PLC0415 - unit tests need not wait for it

    images.ensure_engine(ROOT / ".cluster" / "docker.log", _say)
    images.ensure_base(images.RELEASES[0], _say)
    with contextlib.suppress(OSError):  # there is no such group, or it is not ours to change
        CONTAINERS.mkdir(exist_ok=True)
        (CONTAINERS / "cpu.shares").write_text(str(7 * 1024), encoding="ascii")


def _install(package: str, purpose: str) -> None:
    _say(f"installing {package} for {purpose}")
    try:
        _apt("update")
        _apt("install", "--no-install-recommends", package)
    except (OSError, subprocess.CalledProcessError) as error:
        _say(f"{package} could not be installed, those tests will be skipped: {_why(error)}")


def _unpack(package: str, place: Path, purpose: str) -> None:
    """Have the programs of a package whose service shall not run on this machine."""
    _say(f"fetching {package} for {purpose}")
    try:
        _apt("update")
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run(["apt-get", "download", package], cwd=folder, check=True, capture_output=True)
            (file,) = Path(folder).iterdir()
            place.parent.mkdir(parents=True, exist_ok=True)  # a fresh clone has none
            subprocess.run(["dpkg-deb", "--extract", file, place], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        _say(f"{package} could not be fetched, those tests will be skipped: {_why(error)}")


def _apt(*arguments: str) -> None:
    """Run apt-get, again after a while if it fails: somebody else may be at it, or a server busy."""
    as_root = [] if os.geteuid() == 0 else ["sudo", "-n"]
    apt = [*as_root, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-y", "-qq"]
    for pause in (5, 20, 0):
        done = subprocess.run([*apt, *arguments], check=not pause, capture_output=True)
        if not done.returncode:
            return
        time.sleep(pause)


def _why(error: OSError | subprocess.CalledProcessError) -> str:
    said: bytes = getattr(error, "stderr", None) or str(error).encode()
    return said.decode(errors="replace").strip().rpartition("\n")[2]


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
