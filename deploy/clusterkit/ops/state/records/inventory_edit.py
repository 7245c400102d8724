"""Edit one value of an inventory in place, preserving the file's comments, order and style."""

import re
from typing import Any, Final
lazy from collections.abc import Iterator
lazy from pathlib import Path

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap

from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.inventory import loader
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.inventory.model import Cluster

_NODES: Final = re.compile(r"(?m)^worker_nodes:.*(\n(?!\w).*)*")


def set_of_node(cluster: Cluster, node: str, key: str, value: int) -> Cluster:
    """Set ``key`` (such as `concurrency`) of worker node ``node`` in the inventory file.

    Shared `worker_nodes` are first copied to the cluster's own file, so that no other cluster changes.
    Return the reloaded cluster, without the worker nodes of drained hosts.

    Raises:
        InventoryError: the node was not found, or the edited inventory is invalid. The file is unchanged.
    """
    files = _files(cluster)[::-1]  # in Ansible, the last file that defines a key wins
    for file, addition in [
        *((file, "") for file in files),
        *((file, _shared_nodes(cluster)) for file in files[:1]),
    ]:
        text = file.read_text(encoding="utf-8")
        entry = _entry(text + addition, node)
        if entry is None:
            continue
        file.write_text(_changed(text + addition, entry, key, value), encoding="utf-8")
        durable.flush(file)  # in place, to keep the file's owner, mode and links
        try:
            return _reloaded(cluster, node, key, value)
        except ClusterkitError as error:
            file.write_text(text, encoding="utf-8")
            durable.flush(file)
            raise InventoryError(
                f"{file}: {key} of worker node {node!r} cannot be changed by this command: {error}",
                next_step=f"set `{key}: {value}` in that file, then run `{cluster.command('up')}`",
            ) from error
    raise InventoryError(
        f"{cluster.directory}: worker node {node!r} was not found in group_vars/all",
        next_step=f"add `{{name: {node}, {key}: {value}}}` to `worker_nodes`, then run"
        f" `{cluster.command('up')}`",
    )


def _files(cluster: Cluster) -> list[Path]:
    folder = cluster.directory / "group_vars"
    files = [path for path in (folder / "all", *folder.glob("all.*")) if path.exists()]
    return sorted(file for path in files for file in (path.iterdir() if path.is_dir() else [path]))


def _shared_nodes(cluster: Cluster) -> str:
    """Return the lines of the `worker_nodes` that ``cluster`` takes from its shared file, or ""."""
    if not cluster.shared_file or any(
        _NODES.search(file.read_text(encoding="utf-8")) for file in _files(cluster)
    ):
        return ""
    match = _NODES.search(cluster.shared_file.read_text(encoding="utf-8"))
    return f"\n# These replace the nodes in {cluster.shared_file.name}.\n{match[0]}" if match else ""


def _entry(text: str, node: str) -> CommentedMap | None:
    document: Any = YAML(typ="rt").load(text)
    nodes = document.get("worker_nodes") if isinstance(document, CommentedMap) else None
    entries: Iterator[Any] = (entry for entry in nodes or () if isinstance(entry, CommentedMap))
    return next((entry for entry in entries if entry.get("name") == node), None)


def _changed(text: str, entry: CommentedMap, key: str, value: int) -> str:
    lines = text.splitlines(keepends=True)
    places = entry.lc.data
    if key in places:
        _, _, row, column = places[key]
        line = lines[row]
        quotes = 2 if line.startswith(("'", '"'), column) else 0
        length = len(str(entry[key])) + quotes
        lines[row] = f"{line[:column]}{value}{line[column + length :]}"
        return "".join(lines)
    row, column, _, _ = places["name"]
    line = lines[row]
    between = ", " if entry.fa.flow_style() else f"\n{' ' * column}"
    lines[row] = f"{line[:column]}{key}: {value}{between}{line[column:]}"
    return "".join(lines)


def _reloaded(cluster: Cluster, node: str, key: str, value: int) -> Cluster:
    changed = loader.load(cluster.directory, cluster.root)
    actual = next(
        getattr(changed_node, key) for changed_node in changed.worker_nodes if changed_node.name == node
    )
    if actual != value:
        raise InventoryError(f"the edit was undone, because the inventory then gave {actual}, not {value}")
    return drain_marks.without(changed)
