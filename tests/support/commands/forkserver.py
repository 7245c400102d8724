"""Runs the tests' commands, playbooks and local modules in forks of processes that have their imports.

Imports take 1.4 s of a short command's 1.7 s of CPU time, and 1 s of each playbook. With `environment`,
make and ansible-runner start Python as usual, and `forking/sitecustomize.py` passes its arguments, variables
and standard streams to a server. The modules of the kit that a command imports on demand are not preloaded.

Forks share a hash seed and a CPU affinity, and receive no signals. A test that depends on any of these starts
its command directly. `forkedprocess` is the second client of these servers, for unit and component tests.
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
import struct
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
    "agent": "__future__ base64 hashlib json typing",
    "inventory": "ansible.cli.inventory ansible.vars.hostvars",
    "pip": "pip._internal.cli.main pip._internal.commands.download pip._internal.commands.install",
    "runtime": "clusterkit.runtime.release.manifest celery.backends.redis kombu.transport.pyamqp",
}
#: The programs that `forking/sitecustomize.py` hands over.
_HOOKED = ("command", "playbook", "module")
_STARTING = threading.Lock()
#: Prefixes of the variables that are read during these imports.
_READ_AT_IMPORT = ("ANSIBLE_", "PYTHON", "COLUMNS")


def environment(variables: dict[str, str]) -> dict[str, str]:
    """Return ``variables`` with which a command in this checkout is forked, unless they have PYTHONPATH."""
    for program in _HOOKED:
        address(program)
    return {"PYTHONPATH": str(_HOOK.parent), "TEST_FORK_SERVERS": _folder()} | variables


def address(program: str, *settings: object) -> str:
    """Return the socket of the server for ``program`` and ``settings``, which exits with this process."""
    with _STARTING:
        return _start(program, settings)


@functools.cache
def _folder() -> str:
    folder = tempfile.TemporaryDirectory(dir="/tmp")  # a socket's path must be short
    atexit.register(folder.cleanup)
    return folder.name


@functools.cache
def _start(program: str, settings: tuple[object, ...]) -> str:
    path = f"{_folder()}/{program}{hash(settings) if settings else ''}"
    cleanup = contextlib.ExitStack()
    atexit.register(cleanup.close)
    with socket.create_server(path, family=socket.AF_UNIX) as listener:
        command = [sys.executable, "-I", __file__, program, str(listener.fileno())]
        server = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, pass_fds=[listener.fileno()]
        )
    cleanup.enter_context(server)
    cleanup.callback(server.kill)
    return path


def _reopen_streams() -> None:
    """Replace the stream objects, which remember whether their former files could seek."""
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)


def _preload(program: str) -> None:
    _reopen_streams()
    gc.disable()
    prepare_for_ansible()
    if program == "inventory":  # as ansible/bin/read-inventory does before these imports
        os.environ.update(ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED="1", ANSIBLE_FORCE_COLOR="0")
    for name in _PRELOADED[program].split():
        importlib.import_module(name)
    if program == "command":
        sys.modules["clusterkit.ops.state.credentials.vault"].Vault(typed="imports Ansible").encrypt(b"")
    elif program in {"playbook", "inventory"}:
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
            # Without a prefix, the client has chosen the server for its interpreter and settings.
            prefix, arguments, variables, directory, has_session = marshal.load(request)  # noqa: S302 - ours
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
            if prefix and (settings != preloaded_for or prefix != sys.prefix):
                client.sendall(struct.pack("i", 0))
            elif not os.fork():
                listener.close()
                _fork_for(client)
                if has_session:
                    os.setsid()
                for number, stream in enumerate(streams):
                    os.dup2(stream, number)
                return list(arguments)
    sys.exit()


def _fork_for(client: socket.socket) -> None:
    """Fork, and return in the child.

    The parent sends the child's process ID and then its wait status, or kills it if ``client`` leaves.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if not (child := os.fork()):
        return

    def kill_when_abandoned() -> None:
        client.recv(1)
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)

    try:
        threading.Thread(target=kill_when_abandoned).start()
        client.sendall(struct.pack("i", child))
        client.sendall(struct.pack("i", os.waitpid(child, 0)[1]))
    finally:
        os._exit(0)


def _main(program: str, listener: str) -> None:
    arguments = _serve(program, socket.socket(fileno=int(listener)))
    _reopen_streams()
    if program in {"playbook", "inventory"}:
        # Ansible creates a run's temporary directory whenever it reads this setting, normally at import.
        constants = vars(sys.modules["ansible.constants"])
        constants["DEFAULT_LOCAL_TMP"] = constants["config"].get_config_value("DEFAULT_LOCAL_TMP")
    if program == "module":
        sys.argv = [""]
        exec(sys.stdin.buffer.read(), {"__name__": "__main__"})  # noqa: S102
    else:
        _run(arguments)


def _run(arguments: list[str]) -> None:
    """Run the code, module or script in Python's ``arguments``, and follow the options -B, -I and -P."""
    options = ""
    while not options.endswith(("c", "m")) and arguments[0].startswith("-"):
        options += arguments.pop(0)
    sys.argv = arguments
    sys.dont_write_bytecode = "B" in options or bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    tempfile.tempdir = None
    if "I" not in options:
        sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    if options.endswith("c"):
        exec(arguments[0], {"__name__": "__main__"})  # noqa: S102
    elif options.endswith("m"):
        sys.path[:0] = [] if "P" in options else [str(Path.cwd())]
        if not hasattr(sys.modules.get(arguments[0]), "__path__"):  # a package must stay
            sys.modules.pop(arguments[0], None)  # `runpy` warns of a module that has been imported
        runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[:0] = [] if "P" in options else [str(Path(arguments[0]).parent)]
        runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    _main(*sys.argv[1:])
