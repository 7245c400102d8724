"""Run the readiness check of new workers (module `handover`) in this process, on Ansible's request.

As a separate command, the check would import Celery again for each host, at 0.6 s of CPU time. A deployment
imports Celery anyway, so the Ansible action `services` calls this process through a socket.
"""

import contextlib
import functools
import json
import select
import socket
import tempfile
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING  # noqa: TID251
lazy from collections.abc import Callable, Iterator, Sequence

lazy from clusterkit.ops.remote import handover

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from celery import Celery

    from clusterkit.ops.remote.handover import Pair


@dataclass
class Checks:
    """The checks that the new worker nodes of a rollout must pass."""

    deadline: float
    """Seconds that the nodes have to become ready."""
    watch: Callable[[Celery, Sequence[Pair], Callable[[], bool]], str] | None = None
    """Gets the ready nodes of a host, and a function that says when to give up. Returns a refusal, or ""."""
    timed_out: bool = False
    """Set if a node was not ready at the deadline, although it had not exited."""


@contextlib.contextmanager
def serving(connect: Callable[[], Celery], checks: Checks) -> Iterator[str]:
    """Serve readiness checks, and yield the socket's path for the Ansible variable `cluster_handover`.

    All checks share the first app that ``connect`` returns, which saves several TLS handshakes for each host.
    A check must therefore use `direct.ask`: Celery's own commands have one reply queue for all threads.
    """
    lock, stopped = threading.Lock(), threading.Event()

    @functools.cache
    def shared_app() -> Celery:
        app = connect()
        app.conf.result_backend_thread_safe = True  # or each thread would connect to the store again
        return app

    def accept() -> None:
        while True:
            client, _ = server.accept()
            if stopped.is_set():
                client.close()
                return
            threading.Thread(target=_answer, args=(client, shared_app, checks, lock), daemon=True).start()

    # Only this user can enter the folder. Not in $TMPDIR: a socket's path is limited to 108 bytes.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, socket.socket(socket.AF_UNIX) as server:
        path = f"{folder}/handover"
        server.bind(path)
        server.listen()
        acceptor = threading.Thread(target=accept, daemon=True)
        acceptor.start()
        try:
            yield path
        finally:
            stopped.set()
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as wakeup:
                wakeup.connect(path)
                acceptor.join()


def _answer(
    client: socket.socket, connect: Callable[[], Celery], checks: Checks, lock: threading.Lock
) -> None:
    def has_left() -> bool:  # Ansible closes the connection when a new worker exits
        return bool(select.select([client], [], [], 0)[0])

    with client, client.makefile() as request:
        try:
            arguments = json.loads(request.readline())
            with lock:  # importing and patching Celery is not thread-safe
                app = connect()
            pairs = handover.pairs_of(*arguments)
            failed = handover.wait(app, pairs, checks.deadline, canceled=has_left)
            reply = handover.describe(failed, checks.deadline)
            if handover.has_timed_out(failed) and not has_left():
                checks.timed_out = True
            elif checks.watch and not failed:
                reply = "", checks.watch(app, pairs, has_left)
        except Exception as error:  # noqa: BLE001 - fails the Ansible task
            reply = "", f"cannot check the new worker nodes: {error}"
        with contextlib.suppress(OSError):
            client.sendall(json.dumps(reply).encode())
