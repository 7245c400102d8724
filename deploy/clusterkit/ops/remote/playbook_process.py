"""Start ansible-playbook through ansible-runner, and pass it the variables without writing them to disk."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import sys
import threading
import uuid
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterator

lazy import ansible_runner

from clusterkit.ops.common import resources
from clusterkit.ops.remote import orphans
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.playbook_events import Listener

#: Python script that runs ansible-playbook.
LAUNCHER = resources.KIT / "ansible" / "bin" / "ansible-playbook"
#: Number of runs whose output is kept for debugging.
_RUNS_KEPT = 10
#: Seconds until the main thread handles a signal that the kernel has delivered to another thread.
_SIGNAL_INTERVAL = 0.2
#: Environment variable with the directory where hosts cache Ansible's modules (callback `kept_modules`).
_KEPT_MODULES = "CLUSTERKIT_KEPT_MODULES"
#: What makes Ansible evaluate a string as a template.
_TEMPLATE = re.compile(r"\{[{%#]|^#jinja2:")


def _literal(value: Any) -> Any:
    """Return ``value`` with every string that looks like a template marked, so that it stays literal."""
    if isinstance(value, dict):
        return {key: _literal(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_literal(item) for item in value]
    return {"__ansible_unsafe": value} if isinstance(value, str) and _TEMPLATE.search(value) else value


class Process:
    """A started ansible-playbook. It loads Ansible, and contacts no host until `run` sends its variables.

    Either call `run` inside ``with process.cleanup``, or call `discard`.
    """

    def __init__(self, cluster: Cluster, arguments: tuple[str, ...]) -> None:
        work = cluster.state_dir / "ansible"
        artifacts = self._artifacts = work / "artifacts" / uuid.uuid4().hex
        artifacts.mkdir(mode=0o700, parents=True)
        self._pipe = artifacts / "variables.json"
        os.mkfifo(self._pipe, 0o600)
        self._events, self._canceled = artifacts / "events", threading.Event()
        with contextlib.ExitStack() as cleanup:
            self._threads = cleanup.enter_context(ThreadPoolExecutor(2))
            # Not in Ansible's own temporary folder, which stays behind after Ctrl-C. They can be large.
            (uploads := artifacts / "uploads").mkdir()
            cleanup.callback(shutil.rmtree, uploads, ignore_errors=True)
            own = cleanup.enter_context(orphans.watched(artifacts))
            own |= {"CLUSTERKIT_UPLOADS": str(uploads), "CLUSTERKIT_EVENTS": str(self._events)}
            runner = self._runner = ansible_runner.interface.init_runner(
                private_data_dir=str(work),
                ident=artifacts.name,
                binary=sys.executable,
                inventory=str(cluster.generated_hosts or cluster.directory),
                cmdline=shlex.join([str(LAUNCHER), *arguments, "--extra-vars", f"@{self._pipe}"]),
                envvars={**_environment(cluster), **own},
                # ansible-runner's own events pass through files, and ansible-core 2.22 masks their results.
                omit_event_data=True,
                event_handler=lambda _: False,
                cancel_callback=self._canceled.is_set,
                # Just before the playbook starts, ansible-runner writes the whole environment to this file.
                status_handler=lambda *_, **__: (artifacts / "command").unlink(missing_ok=True),
                # ansible-runner's default writes facts to disk, a host's environment among them.
                fact_cache_type="memory",
                suppress_env_files=True,
                quiet=True,
            )
            self._finished = self._threads.submit(runner.run)
            self.cleanup = cleanup.pop_all()

    def run(self, variables: dict[str, Any], listener: Listener) -> Any:
        """Run the playbook, and return its `ansible_runner.Runner`. SIGINT and SIGTERM cancel the run."""
        with contextlib.ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                for number in (signal.SIGINT, signal.SIGTERM):
                    stack.callback(
                        signal.signal, number, signal.signal(number, lambda *_: self._canceled.set())
                    )
            os.mkfifo(self._events, 0o600)
            stack.callback(self._events.unlink, missing_ok=True)
            reader = os.open(self._events, os.O_RDONLY | os.O_NONBLOCK)
            writer = os.open(self._events, os.O_WRONLY)  # the events end when this is closed
            self._finished.add_done_callback(lambda _: os.close(writer))
            futures = [self._finished, self._threads.submit(listener.read, reader)]
            stack.enter_context(_piped(self._pipe, variables))
            while not all(future.done() for future in futures):
                for future in wait(futures, _SIGNAL_INTERVAL, FIRST_EXCEPTION).done:
                    future.result()
        return self._runner

    def discard(self) -> None:
        """End a process that was not needed."""
        with self.cleanup:
            orphans.kill(self._artifacts)
        shutil.rmtree(self._artifacts, ignore_errors=True)


@contextlib.contextmanager
def _piped(path: Path, variables: dict[str, Any]) -> Iterator[Path]:
    """Pass ``variables`` as JSON to a single reader through the named pipe at ``path``.

    The variables include every password and key. A regular file would stay on disk if this process is killed.
    """
    content = json.dumps(_literal(variables)).encode()

    def write() -> None:
        # OSError: Ansible exited before it had read them, and reports why.
        with contextlib.suppress(OSError), os.fdopen(os.open(path, os.O_WRONLY), "wb") as pipe:
            path.unlink(missing_ok=True)  # a second reader would block forever
            pipe.write(content)

    threading.Thread(target=write, daemon=True).start()
    try:
        yield path
    finally:
        with contextlib.suppress(FileNotFoundError):  # otherwise the writer still waits for a reader
            reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            path.unlink(missing_ok=True)
            os.close(reader)


def prune_artifacts(work: Path) -> None:
    """Delete the artifacts of finished playbook runs, except for the 10 newest runs.

    ansible-runner's own rotation is not used, because it can delete the artifacts of a playbook that is still
    running, which makes that playbook fail.
    """
    with contextlib.suppress(FileNotFoundError):  # another command is pruning too
        finished = sorted(work.glob("artifacts/*/rc"), key=lambda path: path.stat().st_mtime)
        for path in finished[:-_RUNS_KEPT]:
            shutil.rmtree(path.parent)


def _environment(cluster: Cluster) -> dict[str, str]:
    path = f"{Path(sys.executable).parent}:{os.environ.get('PATH', '')}"
    return {
        **resources.ansible_environment(cluster.root),
        # ansible-runner sets the first to False unless it is set, which overrides ansible.cfg. A shell that
        # turns checking off for other projects must not do so here either.
        "ANSIBLE_HOST_KEY_CHECKING": "True",
        "ANSIBLE_SSH_HOST_KEY_CHECKING": "True",
        "ANSIBLE_GATHERING": "explicit",  # as in ansible.cfg, which the shell's setting would override
        # Each poll for results asks every host's process. As in ansible.cfg for up to five hosts.
        "ANSIBLE_INTERNAL_POLL_INTERVAL": str(min(max(0.002 * len(cluster.hosts), 0.01), 0.2)),
        "PATH": path,
        # Many images set these two. The first makes Python read each Ansible module byte by byte; the
        # second makes it recompile the module for each local task.
        # tests/upstream/ansible-pipelining-reads-modules-byte-by-byte-when-python-is-unbuffered.sh
        "PYTHONUNBUFFERED": "",
        "PYTHONDONTWRITEBYTECODE": "",
        "ANSIBLE_CALLBACK_PLUGINS": str(resources.KIT / "ansible" / "plugins" / "callback"),
        # Modules of a private cluster run on this machine, and leave nothing outside of `.cluster`.
        _KEPT_MODULES: "" if cluster.service_backend == "supervisor" else "/var/cache/clusterkit",
    }
