"""List and count what `cluster destroy` deletes."""

import contextlib
import json
import subprocess
import threading
import time
from collections import Counter
from functools import partial
from typing import Final
lazy from collections.abc import Callable
lazy from pathlib import Path

from clusterkit.ops.health.queue_problems import INTERNAL_QUEUES
from clusterkit.ops.queues.transport import check_queue, connected
from clusterkit.ops.remote import pages, session
from clusterkit.ops.state.credentials import keystore, secrets
from clusterkit.ops.state.sharing import host_ssh
from clusterkit.runtime.contract import schedule_keys, store_keys
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.monitor.queues.dump_file import DROPPED
lazy from clusterkit.ops.inventory.model import Cluster, Group

#: A description -> its count as text.
type Counts = dict[str, str]

_UNKNOWN: Final = "unknown"
#: Seconds to wait for all counts. SSH gives up a connection attempt after 25.
_TIMEOUT: Final = 30
#: The folders below a host's home with files that no deployment restores: their group, files and name.
_FOLDERS: Final[frozendict[str, tuple[Group, str, str]]] = frozendict(
    {
        "worker/state": ("workers", "**/*", "files in the tasks' state folder"),
        "scheduler/state": ("schedulers", "**/*", "files in the scheduler's state folder"),
        f"flower/state/{DROPPED}": ("monitors", "*.jsonl", "files that undo a drop on a page"),
    }
)
#: Prints the number of files for each pair of a folder and a pattern.
_COUNT_FILES: Final = (
    "import pathlib\n"
    "print('\\n', [sum(path.is_file() for path in pathlib.Path(top).glob(pattern)) for top, pattern in {!r}])"
)


def describe(cluster: Cluster, *, keep_servers: bool) -> list[str]:
    """Return a line for each kind of data that `destroy` deletes, with its count or "unknown".

    Return none if the cluster was not deployed from this checkout. This changes nothing.
    """
    if not keystore.has_secrets(cluster):
        return []
    parts: dict[str, Callable[[Cluster], Counts]] = {}
    if cluster.own_broker or not keep_servers:
        parts["waiting, delayed and failed tasks, and dead letters"] = _messages
    if cluster.own_store or not keep_servers:
        parts["results, chords, schedule entries, revokes and pauses"] = _records
    if cluster.group("monitors"):
        parts["tasks in the history"] = _history
    commands: dict[str, list[str]] = {}
    with contextlib.suppress(ClusterkitError):
        secrets.of(cluster)  # here, so that the threads do not each ask for the vault's password
        if cluster.on_hosts:
            commands = host_ssh.commands(cluster, list(cluster.hosts))
    for host in cluster.hosts:
        parts[f"state folders and dropped tasks on {host}"] = partial(_files, host=host, commands=commands)
    counts = _collect(cluster, parts)
    dropped = cluster.state_dir / DROPPED
    counts[f"files that undo `failed drop`, in {dropped}"] = _number(_count(dropped, "*.jsonl"))
    metrics = " Prometheus's data," if cluster.prometheus else ""
    return [
        *(f"{name}: {count}" for name, count in counts.items()),
        f"the secrets, releases,{metrics} logs and all other files in {cluster.home}"
        + ("" if cluster.home == cluster.state_dir else f" and {cluster.state_dir}"),
    ]


def _collect(cluster: Cluster, parts: dict[str, Callable[[Cluster], Counts]]) -> Counts:
    """Count all ``parts`` at once. No error or hang may prevent destroying a broken cluster."""
    answers = {name: {name: _UNKNOWN} for name in parts}

    def ask(name: str) -> None:
        with contextlib.suppress(Exception):
            answers[name] = parts[name](cluster)

    threads = [threading.Thread(target=ask, args=(name,), daemon=True) for name in parts]
    deadline = time.monotonic() + _TIMEOUT
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return {kind: count for answer in answers.values() for kind, count in answer.items()}


def _number(count: int) -> str:
    return f"{count:,}"


def _messages(cluster: Cluster) -> Counts:
    kinds = {FAILED: "failed tasks", DEAD_LETTERS: "dead letters"}
    kinds |= {name: f"tasks in queue {name}" for name in cluster.queues}
    counts = Counter(dict.fromkeys([*kinds.values(), "delayed tasks"], 0))
    queues = session.monitor(cluster).queues()
    with connected(cluster) as connection:
        for name, queue in queues.items():
            kind = "delayed tasks" if name.startswith(DELAY_PREFIX) else kinds.get(name)
            if not kind and cluster.own_broker and not INTERNAL_QUEUES.match(name):
                kind = f"messages in queue {readable(name)}"
            if kind:  # the API's counts are up to 5 s old, but AMQP reports only the ready messages
                counts[kind] += max(check_queue(connection, name) + queue.unacknowledged, queue.messages)
    return {kind: _number(count) for kind, count in counts.items()}


def _records(cluster: Cluster) -> Counts:
    result, *of_groups = store_keys.RESULT_PREFIXES
    kinds = {"results": (result,), "records of groups and chords": tuple(of_groups)}
    if not cluster.own_store and cluster.result_backend != "cluster":  # these keys are the app's own
        kinds.clear()
    counts = Counter(dict.fromkeys(kinds, 0))
    with session.store(cluster) as store:
        counts["schedule entries"] = store.zcard(schedule_keys.DUE)
        kinds["keys with revokes, pauses and other records"] = store_keys.OWN_PREFIXES
        for key in store.scan_iter(count=store_keys.SCAN_COUNT):
            counts.update(kind for kind, prefixes in kinds.items() if key.startswith(prefixes))
    return {kind: _number(count) for kind, count in counts.items()}


def _history(cluster: Cluster) -> Counts:
    listing = pages.search(cluster, {}, 1)
    is_capped = listing["summary"].startswith("At least")
    return {"tasks in the history": f"{'at least ' if is_capped else ''}{listing['total']:,}"}


def _files(cluster: Cluster, host: str, commands: dict[str, list[str]]) -> Counts:
    folders = {
        f"{description} on {host}": (cluster.home / folder, pattern)
        for folder, (group, pattern, description) in _FOLDERS.items()
        if host in cluster.group(group)
    }
    if not (cluster.on_hosts and folders):
        return {name: _number(_count(*folder)) for name, folder in folders.items()}
    program = _COUNT_FILES.format([(str(folder), pattern) for folder, pattern in folders.values()])
    output = subprocess.run(
        commands[host],
        input=json.dumps(program) + "\n",
        capture_output=True,
        text=True,
        timeout=_TIMEOUT,
        check=True,
    ).stdout
    counts = json.loads(output.splitlines()[-1])  # a login script may print other lines
    return dict(zip(folders, map(_number, counts), strict=True))


def _count(folder: Path, pattern: str) -> int:
    return sum(path.is_file() for path in folder.glob(pattern))
