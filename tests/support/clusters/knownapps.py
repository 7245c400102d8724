"""Deploys a public app from the files that docs/known-apps.md shows, and runs the app's own commands."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import yaml

from clusterkit.ops.init import scaffold
from tests.support.harness import (
    ENVIRONMENT,
    MAKE_TIMEOUT,
    PORT_BASE,
    ROOT,
    WAIT_TIMEOUT,
    eventually,
    new_cluster,
)
from tests.support.servers.ports import free_ports

PAGE = ROOT / "docs" / "known-apps.md"
#: A code block whose first line is a comment with the file's path.
_FILE = re.compile(r"^```(?:yaml|python)\n# (\S+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_INIT = re.compile(r"^clusterkit init --package '?([^'\s]+)'?[\s\\]+--app (\S+)$", re.MULTILINE)


def _settings(section: str, additions: str, project: Path) -> str:
    """Run the section's `init` in ``project``, and return its shared settings with the YAML ``additions``.

    The result is one file, so that a test can edit it and deploy it under its own cluster name.
    """
    ((package, app),) = _INIT.findall(section)
    project.mkdir()
    scaffold.init(project, app, package=package)
    shared = yaml.safe_load((project / "deploy/clusters/shared.yml").read_text())
    replaced = yaml.safe_load(additions)
    kept = {key: value for key, value in shared.items() if key not in replaced}
    local = {"service_backend": "supervisor", "port_base": PORT_BASE + 1_000}
    return yaml.safe_dump(kept | local) + additions


class KnownApp:
    """The app of the section ``name``, without its spaces.

    Its files are written to ``folder`` instead of `/srv` and `..`. ``program`` is the app's command, if that
    differs from ``name``.
    """

    def __init__(self, name: str, folder: Path, program: str = "") -> None:
        self.name, self.folder, self._program = name, folder, program or name
        (self.port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}"
        self.cluster = new_cluster(f"known-{name}", folder)
        self._environment = dict(ENVIRONMENT)
        self._servers: dict[Path, subprocess.Popen[bytes]] = {}
        sections = (section.partition("\n") for section in PAGE.read_text().split("\n## "))
        section = next(text for title, _, text in sections if title.replace(" ", "").lower() == name)
        section = re.sub(r"/srv/|\.\./", f"{folder}/", section).replace(":8080", f":{self.port}")
        files = dict(_FILE.findall(section))
        self.cluster.variables.write_text(_settings(section, files.pop("shared.yml"), folder / "project"))
        for path, text in files.items():
            file = self.cluster.directory / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    @contextlib.contextmanager
    def deployed(self, **secrets: str) -> Iterator[None]:
        """Run the cluster for the duration of the block, and stop the app's servers afterwards."""
        file = self.cluster.directory / "secrets.yml"
        file.touch(0o600)
        file.write_text(yaml.safe_dump(secrets))
        self.cluster.make("cluster-destroy", "YES=1")  # remove the leftovers of an interrupted run
        try:
            sys.stdout.write(self.cluster.make("cluster-up").stdout)
            self._environment |= {**self.cluster.model.environment, **secrets, **self._export()}
            yield
        finally:
            for log, server in self._servers.items():
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(server.pid, signal.SIGKILL)
                server.wait()
                sys.stdout.write(f"--- {log.name}\n{log.read_text()[-10_000:]}")  # shown if the test fails
            self.cluster.make("cluster-destroy", "YES=1")

    def _export(self) -> dict[str, str]:
        """Return the variables of the app's own processes. They reuse the release's copy of the app."""
        export = self.folder / "producer"
        self.cluster.make("producer-export", f"NAME={self.name}", f"OUT={export}")
        variables = dict(line.split("=", 1) for line in shlex.split((export / "celery.env").read_text()))
        return {**variables, "PATH": f"{self.cluster.home}/releases/current/venv/bin:{ENVIRONMENT['PATH']}"}

    def run(self, *arguments: str) -> str:
        """Run the app's command as a producer, and return the standard output."""
        done = subprocess.run(
            [self._program, *arguments],
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, f"{done.stdout}\n{done.stderr}\n{self.cluster.logs()}"
        return done.stdout

    def start(self, *arguments: str) -> Path:
        """Start the app's command in the background as a producer, and return the path of its log."""
        log = self.folder / f"{self.name}-{arguments[0]}.log"
        with log.open("w") as output:
            self._servers[log] = subprocess.Popen(
                [self._program, *arguments],
                cwd=self.folder,
                env=self._environment,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        return log

    def serve(self, command: str, *options: str) -> None:
        """Start the app's web server, and wait until it answers at `url`.

        ``options`` set the address, for a command that does not take `--host` and `--port`.
        """

        def answers() -> httpx.Response | None:
            with contextlib.suppress(httpx.TransportError):
                return httpx.get(f"{self.url}/health", timeout=WAIT_TIMEOUT)
            return None

        self.start(command, *(options or ("--host=127.0.0.1", f"--port={self.port}")))
        self.wait(answers, "the web server answers")

    def wait(self, condition: Callable[[], Any], what: str) -> Any:
        """Return the first true value of ``condition``. Fail at once if one of the app's servers exits."""

        def check() -> Any:
            assert [log.name for log, server in self._servers.items() if server.poll() is not None] == []
            return condition()

        return eventually(check, what=what, cluster=self.cluster, every=1)

    def successes(self, task: str, node: str = "") -> list[str]:
        """Wait until a worker node (``node``, if given) logs a success of ``task``; return the task ids."""

        def logged() -> list[str]:
            logs = "".join(log.read_text() for log in self.cluster.home.glob(f"log/worker-{node}*.log"))
            return re.findall(rf"Task {re.escape(task)}\[(\S+)\] succeeded", logs)

        return list(self.wait(logged, f"{task} succeeds"))
