"""Runs the tests' commands, playbooks and local modules in forks of processes that have their imports.

Imports take 1.4 s of a short command's 1.7 s of CPU time, and 1 s of each playbook. With `environment`,
make and ansible-runner start Python as usual, and `forking/sitecustomize.py` passes its arguments, variables
and standard streams to a server. The modules of the kit that a command imports on demand are not preloaded.

Forks share a hash seed and a CPU affinity, and receive no signals. A test that depends on any of these starts
its command directly.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from clusterkit.ops.common.resources import prepare_for_ansible

#: Resolved strictly: without this file, every test would still pass, but much more slowly.
_HOOK = (Path(__file__).parent / "forking" / "sitecustomize.py").resolve(strict=True)
_PRELOADED = {
    "command": """clusterkit.entry.main ansible_runner celery.app.amqp celery.app.control celery.app.task
        celery.backends.redis cryptography.x509 httpcore httpx jinja2 kombu.transport.pyamqp
        redis rich.live clusterkit.ops.inventory.loader clusterkit.ops.remote.reachability
        clusterkit.ops.state.lock clusterkit.ops.state.records.drain_marks""",
    "playbook": "ansible.cli.playbook",
    # Only the standard library: a module brings its own copy of Ansible's.
    "module": """argparse base64 concurrent.futures.thread configparser ctypes dataclasses datetime grp
        hashlib json logging platform shlex syslog tarfile typing urllib.request uuid
        xmlrpc.client zipfile""",
}
#: Prefixes of the variables that are read during these imports.
_READ_AT_IMPORT = ("ANSIBLE_", "PYTHON", "COLUMNS")


def environment(variables: dict[str, str]) -> dict[str, str]:
    """Return ``variables`` with which a command in this checkout is forked, unless they have PYTHONPATH."""
    return {"PYTHONPATH": str(_HOOK.parent), "TEST_FORK_SERVERS": _start()} | variables


@functools.cache
def _start() -> str:
    """Start the servers, which exit with this process. Return the directory of their sockets."""
    cleanup = contextlib.ExitStack()
    atexit.register(cleanup.close)
    folder = cleanup.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))  # a socket's path must be short
    for program in _PRELOADED:
        with socket.create_server(f"{folder}/{program}", family=socket.AF_UNIX) as listener:
            command = [sys.executable, "-I", __file__, program, str(listener.fileno())]
            server = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, pass_fds=[listener.fileno()]
            )
            cleanup.enter_context(server)
            cleanup.callback(server.kill)
    return folder


def _reopen_streams() -> None:
    """Replace the stream objects, which remember whether their former files could seek."""
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)


def _preload(program: str) -> None:
    _reopen_streams()
    gc.disable()
    prepare_for_ansible()
    for name in _PRELOADED[program].split():
        importlib.import_module(name)
    if program == "command":
        sys.modules["clusterkit.ops.state.credentials.vault"].Vault(typed="imports Ansible").encrypt(b"")
    elif program == "playbook":
        loader = vars(sys.modules["ansible.plugins.loader"])
        loader["init_plugin_loader"]()
        vars(sys.modules["ansible.cli"])["init_plugin_loader"] = lambda _: None  # a second call would warn
        for kind in ("become", "connection", "inventory", "shell", "strategy"):
            list(loader[f"{kind}_loader"].all(class_only=True))
    gc.freeze()
    gc.enable()


def _serve(program: str, listener: socket.socket) -> list[str]:
    """Accept requests until standard input closes. Return only in a fork, with its arguments."""
    preloaded_for = None
    while 0 not in select.select([0, listener.fileno()], [], [])[0]:
        with (
            listener.accept()[0] as client,
            client.makefile("rb") as request,
            contextlib.ExitStack() as opened,
        ):
            streams = socket.recv_fds(client, 1, 3)[1]
            for stream in streams:
                opened.callback(os.close, stream)
            prefix, arguments, variables, directory = marshal.load(request)  # noqa: S302 - from this user
            os.chdir(directory)
            os.environ.clear()
            os.environ.update(variables)
            settings = {name: variables[name] for name in variables if name.startswith(_READ_AT_IMPORT)}
            if preloaded_for is None:
                os.dup2(streams[2], 2)  # the first client gets any import error
                _preload(program)
                os.dup2(1, 2)
                preloaded_for = settings
                signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
            if settings != preloaded_for or prefix != sys.prefix:
                client.sendall(b"refused")
            elif not os.fork():
                listener.close()
                _fork_for(client)
                for number, stream in enumerate(streams):
                    os.dup2(stream, number)
                return list(arguments)
    sys.exit()


def _fork_for(client: socket.socket) -> None:
    """Fork, and return in the child. The parent reports its exit code, or kills it if ``client`` leaves."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if not (child := os.fork()):
        return

    def kill_when_abandoned() -> None:
        client.recv(1)
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)

    try:
        threading.Thread(target=kill_when_abandoned).start()
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        client.sendall(b"%d" % (code if code >= 0 else 128 - code))
    finally:
        os._exit(0)


def _main(program: str, listener: str) -> None:
    arguments = _serve(program, socket.socket(fileno=int(listener)))
    _reopen_streams()
    if program == "playbook":
        # Ansible creates a run's temporary directory whenever it reads this setting, normally at import.
        constants = vars(sys.modules["ansible.constants"])
        constants["DEFAULT_LOCAL_TMP"] = constants["config"].get_config_value("DEFAULT_LOCAL_TMP")
    if program == "module":
        sys.argv = [""]
        exec(sys.stdin.buffer.read(), {"__name__": "__main__"})  # noqa: S102
    elif arguments[0] == "-m":
        sys.argv = arguments[1:]
        sys.path.insert(0, str(Path.cwd()))
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    _main(*sys.argv[1:])
