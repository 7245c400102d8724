"""Prepares the environment of a worker node or the scheduler, then executes Celery's own command.

On a host, ``$CLUSTERKIT_CONFIG`` names a cluster file, and the service has the node's options and variables.
An external node takes the same options and variables from its export (`contract.node_file`).

Celery gets a new interpreter, so that gevent and eventlet patch it before anything else is imported.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import signal
import sys
import zlib
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from clusterkit.runtime import contract
from clusterkit.runtime.util import probes

if TYPE_CHECKING:
    from clusterkit.runtime.contract.node_file import NodeFile

#: The options with which Celery's command loads the app.
APP: Final = ("--app", "clusterkit.runtime.services.entry:app")
_CONFIG: Final = "CLUSTERKIT_CONFIG"
#: Set only on an external node: its keys, as JSON with the arguments of `review.exported`.
EXTERNAL: Final = "CLUSTERKIT_EXTERNAL"
EXPORT_AGAIN: Final = "run clusterkit worker export again, and use its wheel together with its files"
#: Limits OpenMP, and is what OpenBLAS, MKL and BLIS read if their own variable is not set. Setting those too
#: would override an app that sets only this one.
THREADS: Final = "OMP_NUM_THREADS"
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - where sem_open(3) creates semaphores
_SIGNALS: Final = {
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGCHLD,
}


def run(options: list[str]) -> NoReturn:
    """Run the node until it exits. ``options`` are Celery's, and override those of the export."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)  # the kernel would discard a signal for PID 1
    if sys.platform == "linux":
        os.environ[probes.VARIABLE] = probes.prefix(os.environ.get(_CONFIG, ""))
    if starting := probes.status.report():
        os.set_inheritable(starting, True)  # noqa: FBT003 - positional only
    role, node = _prepare()
    if node:
        options = [*node.options, *(_worker_options(node, options) if role == "worker" else ()), *options]
    else:
        # supervisord leaves a pipe open there, on which a task's subprocess would wait forever.
        with Path(os.devnull).open("rb") as empty:
            os.dup2(empty.fileno(), 0)
    _share_cores(options)
    # Some apps look for `celery` in sys.argv[0].
    script = Path(sys.argv[0]).with_name("celery")
    celery = [str(script)] if script.is_file() else ["-P", "-m", "celery"]
    command = [sys.executable, *celery, *APP, "worker" if role == "worker" else "beat", *options]
    if os.getpid() == 1:
        sys.exit(supervise(command))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    os.execv(sys.executable, command)  # noqa: S606 - no shell needed


def check(options: list[str]) -> NoReturn:
    """Run `release.check` with ``options``, in the node's environment."""
    _, node = _prepare()
    if not node:
        _fail(f"${_CONFIG} names a file, not an export's folder", "on hosts, each release is checked already")
    command = [sys.executable, "-m", "clusterkit.runtime.release.check", node.text(), *options]
    os.execv(sys.executable, command)  # noqa: S606 - as above


def supervise(command: list[str]) -> int:
    """Run ``command`` as an init process does: forward signals and reap orphans. `_SIGNALS` must be blocked.

    Return the exit status of the command, as a shell reports it.
    """
    # In its own process group, or a terminal's Ctrl-C would arrive twice, which means a cold shutdown.
    child = os.posix_spawn(command[0], command, os.environ, setsigmask=(), setpgroup=0)
    while True:
        number = signal.sigwait(_SIGNALS)
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == child:
                code = os.waitstatus_to_exitcode(exited[1])
                return code if code >= 0 else 128 - code
        if number != signal.SIGCHLD:
            os.kill(child, number)


def _prepare() -> tuple[str, NodeFile | None]:
    """Set the node's environment variables. Return its role and, if it is external, its settings."""
    config, value = os.environ.get(_CONFIG, ""), os.environ.pop("CLUSTERKIT_EXPORT", "")
    if bool(config) == bool(value):
        _fail(
            f"exactly one of ${_CONFIG} and $CLUSTERKIT_EXPORT must be set",
            "set the first to the folder from clusterkit worker export, or the second as in its worker.env",
        )
    try:
        if os.path.isfile(config):  # noqa: PTH113 - Path raises for a folder that cannot be read
            return json.loads(Path(config).read_bytes())["role"], None
        role, node = _read_export(Path(config).absolute(), value)
    except (OSError, ValueError, KeyError, TypeError, zlib.error) as error:
        _fail(
            f"cannot read {config or '$CLUSTERKIT_EXPORT'}: {type(error).__name__}: {error}",
            f"give user {os.getuid()} a complete, readable copy of the files from clusterkit worker export",
        )
    if missing := [name for name in node.secrets if name not in os.environ]:
        _fail(
            f"the inventory's secrets are not set: {', '.join(missing)}", "pass them as environment variables"
        )
    if extras := ",".join(extra for module, extra in node.requires.items() if not _has(module)):
        _fail(f"node {node.name} needs the runtime's extras {extras}", f"pip install 'WHEEL[{extras}]'")
    os.environ.update(node.environment | dict(os.environ))
    if node.secrets:
        os.environ["CLUSTERKIT_MASKED_VARIABLES"] = " ".join(node.secrets)  # `masker.VARIABLE`
    os.environ[EXTERNAL] = json.dumps({"settings": node.settings, "auto": node.auto})
    timeout = os.environ.get("CLUSTERKIT_STOP_TIMEOUT", "1")
    if not re.fullmatch(r"[1-9]\d*", timeout):
        _fail(
            f"$CLUSTERKIT_STOP_TIMEOUT is {timeout!r}",
            "set it to the grace period in whole seconds, such as 30",
        )
    return role, node


def _read_export(folder: Path, value: str) -> tuple[str, NodeFile]:
    """Read the export in the variable's ``value`` or else in ``folder``, and point to its cluster file."""
    from clusterkit.runtime.contract import node_file  # noqa: PLC0415 - hosts start 10 ms sooner

    names = (node_file.NODE_FILE, node_file.CLUSTER_FILE)
    files = (
        node_file.unpacked(value) if value else {name: (folder / name).read_text("utf-8") for name in names}
    )
    settings, cluster = (json.loads(files[name]) for name in names)
    if (version := settings["version"]) != contract.VERSION:
        _fail(
            f"the export has contract version {version}, but the installed wheel has {contract.VERSION}",
            EXPORT_AGAIN,
        )
    for key in filter(cluster.get, ("ca_file", "store_ca_file")):
        if value:
            cluster[key] = _in_memory("ca", files[cluster[key]])
        else:
            (folder / cluster[key]).read_bytes()  # or the node would retry its connection forever
    os.environ[_CONFIG] = _in_memory("cluster", json.dumps(cluster)) if value else str(folder / names[1])
    node = node_file.NodeFile(**settings)
    os.environ[node_file.DIGEST_VARIABLE] = node.digest()
    return cluster["role"], node


def _worker_options(node: NodeFile, given: list[str]) -> list[str]:
    """Return the name and the concurrency of this replica, and find a place for the pool's shared memory."""
    from clusterkit.runtime.util import capacity  # noqa: PLC0415 - as above

    size = node.settings["concurrency"]
    # The cluster's status, timeouts and checks rely on the inventory's values.
    fixed = (
        "-P",
        "--pool",
        "-Q",
        "--queues",
        "-n",
        "--hostname",
        "--time-limit",
        "--prefetch",
        "--autoscale",
    )
    for option in given:
        if option.startswith(fixed + (("-c", "--concurrency") if isinstance(size, dict) else ())):
            _fail(
                f"{option} would override the inventory",
                "set the node's key there, and export the node again",
            )
    if node.settings["pool"] == "prefork" and sys.platform == "linux":
        if not os.access(_SHARED_MEMORY, os.W_OK):
            _fail(
                f"the prefork pool needs a writable {_SHARED_MEMORY}",
                "mount a tmpfs there, or use another pool",
            )
        if not os.access(os.environ.get("TMPDIR", "/tmp"), os.W_OK):  # noqa: S108 - only tested
            os.environ["TMPDIR"] = _SHARED_MEMORY
    # Keep the whole name, not only its first label: Kamal names hosts by IP address.
    host = re.sub(r"[^A-Za-z0-9]", "-", os.uname().nodename)
    name = ["--hostname", f"{node.name}@{host}-{os.urandom(3).hex()}"]
    if isinstance(size, dict):
        os.environ["CLUSTERKIT_NODE_FILE"] = _in_memory("size", json.dumps({"concurrency": size}))
        return name
    if size == "auto":
        size = node.auto["per_core"] * capacity.cores_of(Path("/")) + node.auto["plus"]
    return [*name, "--concurrency", str(size)]


def _share_cores(options: list[str]) -> None:
    """Default `THREADS` to a prefork process's share of the cores. ``options`` are Celery's.

    Libraries read the variable when they are imported, so a resized pool keeps the value until its restart.
    """
    from clusterkit.runtime.util import capacity  # noqa: PLC0415 - as above

    words = [word for option in options for word in option.split("=", 1)]
    given = {"--concurrency" if name == "-c" else name: value for name, value in itertools.pairwise(words)}
    if given.get("--pool") != "prefork":
        return
    with contextlib.suppress(
        OSError, ValueError, KeyError, TypeError, ZeroDivisionError
    ):  # the node reports it
        path = os.environ.get("CLUSTERKIT_NODE_FILE")
        size = json.loads(Path(path).read_bytes())["concurrency"] if path else given["--concurrency"]
        processes = int(size["max"] if isinstance(size, dict) else size)
        os.environ.setdefault(THREADS, str(max(capacity.cores_of(Path("/")) // processes, 1)))


def _has(module: str) -> bool:
    parent = module.rpartition(".")[0]
    return (not parent or _has(parent)) and find_spec(module) is not None


def _in_memory(name: str, content: str) -> str:
    """Return a path at which this user's processes can read ``content`` until this process exits."""
    from clusterkit.runtime.core.config.memory_file import MemoryFile  # noqa: PLC0415 - as above

    descriptor = int(Path(MemoryFile(name, content)).name)
    os.set_inheritable(descriptor, True)  # noqa: FBT003 - positional only
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def _fail(problem: str, next_step: str) -> NoReturn:
    from clusterkit.runtime.errors import BadInputError, report  # noqa: PLC0415 - it imports kombu

    sys.exit(report(BadInputError(problem, next_step=next_step)))
