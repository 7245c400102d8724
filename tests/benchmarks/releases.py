"""Measure what the release of one changed line costs, in paired runs on labs: `make bench-release`.

`wheel` compares an app that has a large wheel with the same app without it. `hosts` compares this checkout
with another one on many worker hosts. One uses the lab after the other, each with its own copy of the state.

With `--keep`, the lab of `hosts` is stopped between runs. `--repeats 0` only sets it up or updates it, which
needs no quiet machine. Nor does the count of control messages, for which `--repeats 1` is enough.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Console

from clusterkit.ops.build import images
from clusterkit.ops.cli.options import ROOT
from tests.benchmarks.processes import MeasureError

if TYPE_CHECKING:
    from collections.abc import Iterator

_APP: Final = """\
from celery import Celery

app = Celery(task_default_queue="default")


@app.task
def add(first, second):
    return first + second
"""
_SETTINGS: Final = """\
celery_app: shop:app
app_source: app
service_backend: systemd
worker_nodes: [{name: default, queues: [default], concurrency: 1}]
"""
#: A lab of seven hosts or more has three brokers and one monitor, which run no worker nodes.
_SERVERS: Final = 4
_STATE: Final = "/var/lib/clusterkit-state"
#: 1.0.0rc3 imports the app as a user whom later versions keep out of this folder.
_OPEN_RELEASES: Final = "test ! -d /opt/clusterkit/releases || chmod o+rx /opt/clusterkit/releases"
#: Prints the number of messages that the broker has put into the control queues of worker nodes.
_COUNT_COPIES: Final = """
import sys
from clusterkit.ops.cli import options
from clusterkit.ops.remote import session
broker = session.monitor(options.load(sys.argv[1]))
queues = broker.get(broker.scoped("queues") + "?disable_stats=false")
nodes = (queue for queue in queues if "@" in queue["name"] and queue["name"].endswith(".pidbox"))
print(sum(queue.get("message_stats", {}).get("publish", 0) for queue in nodes))
"""
#: Seconds until RabbitMQ's statistics include a message.
_STATISTICS_DELAY: Final = 6
#: Seconds that a stopped lab gets to become healthy, and between two checks.
_BOOT_TIMEOUT, _BOOT_INTERVAL = 150, 5
_CONSOLE: Final = Console(highlight=False, soft_wrap=True)


@dataclass(frozen=True)
class Cost:
    """What a command has cost on the control machine, with its child processes."""

    cpu: float
    wall: float
    megabytes: float
    """The data written to files, also to temporary ones."""


@dataclass(frozen=True)
class Project:
    """A project in ``folder``, which the checkout ``kit`` deploys to the lab called ``lab``."""

    folder: Path
    lab: str
    kit: Path = ROOT

    @property
    def _environment(self) -> dict[str, str]:
        """The same for every command, because clusterkit caches what depends on Ansible's variables."""
        own = {"CLUSTER": self.lab, "LAB": self.lab, "ANSIBLE_SSH_CONTROL_PATH_DIR": str(self.folder / "ssh")}
        return {**os.environ, **own, "PYTHONDONTWRITEBYTECODE": ""}

    def run(self, *arguments: str) -> Cost:
        """Run clusterkit. Raise `MeasureError` if it fails."""
        command = [str(self.kit / ".venv" / "bin" / "clusterkit"), *arguments]
        before, start = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
        done = subprocess.run(
            command, cwd=self.folder, env=self._environment, capture_output=True, text=True, check=False
        )
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        if done.returncode:
            raise MeasureError(f"{' '.join(command)} failed:\n{done.stdout}\n{done.stderr}")
        cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        return Cost(cpu, time.monotonic() - start, (after.ru_oublock - before.ru_oublock) * 512 / 1e6)

    def deploy(self, hosts: int, requirements: str = "") -> None:
        """Create the project and its lab, and deploy it."""
        (self.folder / "deploy" / "clusters").mkdir(parents=True, exist_ok=True)
        (self.folder / "app").mkdir(exist_ok=True)
        (self.folder / "app" / "shop.py").write_text(_APP)
        (self.folder / "app" / "requirements.txt").write_text(requirements)
        self.run("lab", "up", "--hosts", str(hosts))
        (self.folder / "deploy" / "clusters" / self.lab / "group_vars" / "all.yml").write_text(_SETTINGS)
        self.update()

    def update(self) -> None:
        """Deploy or update the cluster."""
        self._show("up", self.run("up"))

    def is_healthy(self) -> bool:
        """Return whether the cluster's status has no problem."""
        try:
            self.run("cluster", "status")
        except MeasureError:
            return False
        return True

    def release(self) -> Cost:
        """Change one line, and release it. Reuse no SSH connection of the previous command."""
        shutil.rmtree(self.folder / "ssh", ignore_errors=True)
        with (self.folder / "app" / "shop.py").open("a") as file:
            file.write("# changed\n")
        return self._show("release", self.run("cluster", "release"))

    def copies(self) -> int:
        """Return the number of control messages that the nodes' queues have received so far."""
        command = [str(self.kit / ".venv" / "bin" / "python"), "-c", _COUNT_COPIES, self.lab]
        return int(subprocess.check_output(command, cwd=self.folder, env=self._environment))

    def _show(self, what: str, cost: Cost) -> Cost:
        figures = f"{cost.cpu:.1f} CPU s, {cost.megabytes:.1f} MB written, {cost.wall:.0f} s"
        _CONSOLE.print(f"{self.folder.name}: {what}: {figures}")
        return cost


def main() -> None:
    """Run one measurement, and print each figure and then the medians."""
    parser = argparse.ArgumentParser(prog="make bench-release", description=__doc__)
    parser.add_argument(
        "--against", type=Path, help="measure `hosts` against this checkout, instead of `wheel`"
    )
    parser.add_argument("--hosts", type=int, default=30, help="worker hosts for `hosts`; at least 3")
    parser.add_argument("--megabytes", type=int, default=1_500, help="the size of the large wheel")
    parser.add_argument("--repeats", type=int, default=4, help="pairs of releases")
    parser.add_argument("--keep", type=Path, help="keep the projects and their labs here, and reuse them")
    options = parser.parse_args()
    try:
        with _workplace(options.keep) as top:
            if options.against:
                many_hosts(top, options.against.resolve(), options.hosts, options.repeats)
            else:
                large_wheel(top, options.megabytes, options.repeats)
    except MeasureError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


@contextlib.contextmanager
def _workplace(kept: Path | None) -> Iterator[Path]:
    if kept:
        kept.mkdir(parents=True, exist_ok=True)
        yield kept.resolve()
        return
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        try:
            yield Path(folder)
        finally:
            for name in ("small", "large", "other"):
                for inventory in Path(folder).glob(f"**/{name}/deploy/clusters/*"):
                    Project(inventory.parents[2], inventory.name).run("lab", "destroy")


def large_wheel(top: Path, megabytes: int, repeats: int) -> None:
    """Compare releases with and without a wheel of ``megabytes``, each on a lab of one host."""
    small, large = (Project(top / name, f"bench-{name}") for name in ("small", "large"))
    if not (top / "wheel-ready").exists():
        small.deploy(1)
        _write_wheel(top / "wheels", megabytes)
        large.deploy(1, f"--find-links {top / 'wheels'}\nweights==1\n")
        (top / "wheel-ready").touch()
    pairs = [
        {project: project.release() for project in _in_turn(turn, small, large)} for turn in range(repeats)
    ]
    if pairs:
        written = statistics.median(pair[large].megabytes for pair in pairs)
        ratio = statistics.median(pair[large].cpu / pair[small].cpu for pair in pairs)
        _CONSOLE.print(f"beside {megabytes} MB: {written:.1f} MB written, and {ratio:.2f} of the CPU time")


def _write_wheel(folder: Path, megabytes: int) -> None:
    folder.mkdir(exist_ok=True)
    with zipfile.ZipFile(folder / "weights-1-py3-none-any.whl", "w") as wheel:
        for number in range(megabytes):
            wheel.writestr(f"weights/{number}.bin", os.urandom(1_000_000))
        wheel.writestr("weights-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: weights\nVersion: 1\n")
        wheel.writestr("weights-1.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        wheel.writestr("weights-1.dist-info/RECORD", "")


def many_hosts(top: Path, against: Path, workers: int, repeats: int) -> None:
    """Compare the releases of this checkout with those of the older checkout ``against``."""
    other = Project(top / str(workers) / "other", f"bench-{workers}", against)
    this = replace(other, folder=other.folder.with_name("this"), kit=ROOT)
    try:
        _set_up(other, this, workers, update=not repeats)
        own = list(_releases(this, repeats))
        if own:
            _use_state_of(other)
            _run_in(_containers(other), _OPEN_RELEASES)
            other.release()  # not counted: replacing another version's nodes is a downgrade or an upgrade
        pairs = list(zip(own, _releases(other, repeats), strict=True))
    finally:
        if containers := _containers(other):
            images.docker("stop", *containers, deadline=_BOOT_TIMEOUT)
    if pairs:
        ratio = statistics.median(ours.cpu / theirs.cpu for ours, theirs in pairs)
        _CONSOLE.print(f"on {workers} worker hosts: {ratio:.2f} of the other checkout's CPU time")


def _set_up(other: Project, this: Project, workers: int, *, update: bool) -> None:
    """Start the lab, and leave it with the nodes of ``this``. The older ``other`` must deploy it first."""
    if this.folder.exists():
        other.run("lab", "up")
        state = images.docker("exec", f"clusterkit-{this.lab}-h1", "readlink", _STATE).strip()
        last = this if state == f"{_STATE}-this" else other
        if images.until(last.is_healthy, _BOOT_TIMEOUT, _BOOT_INTERVAL) and last == this and not update:
            return
    else:
        other.deploy(workers + _SERVERS)
        ignored = shutil.ignore_patterns("inventory-path", "ssh")
        shutil.copytree(other.folder, this.folder, symlinks=True, ignore=ignored)
        _on_brokers(other, f"mv {_STATE} {_STATE}-other && cp -a {_STATE}-other {_STATE}-this")
    _use_state_of(this)
    this.update()


def _releases(project: Project, repeats: int) -> Iterator[Cost]:
    """Yield the cost of each release, and print the copies of control messages of the first."""
    for turn in range(repeats):
        before = None if turn else _settled_copies(project)
        yield project.release()
        if before is not None:
            copies = _settled_copies(project) - before
            _CONSOLE.print(f"{project.folder.name}: {copies} copies of control messages")


def _settled_copies(project: Project) -> int:
    time.sleep(_STATISTICS_DELAY)
    return project.copies()


def _use_state_of(project: Project) -> None:
    _on_brokers(project, f"ln -sfn {_STATE}-{project.folder.name} {_STATE}")


def _on_brokers(project: Project, script: str) -> None:
    _run_in([f"clusterkit-{project.lab}-h{number}" for number in (1, 2, 3)], script)


def _containers(project: Project) -> list[str]:
    return images.docker("ps", "--quiet", f"--filter=label=clusterkit.lab={project.lab}").split()


def _run_in(containers: list[str], script: str) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda container: images.docker("exec", container, "sh", "-c", script), containers))


def _in_turn(turn: int, first: Project, second: Project) -> tuple[Project, Project]:
    return (second, first) if turn % 2 else (first, second)


if __name__ == "__main__":
    main()
