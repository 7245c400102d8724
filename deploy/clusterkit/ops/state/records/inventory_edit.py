"""Edit one value of an inventory in place, preserving the file's comments, order and style."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap

from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.inventory import loader
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.errors import ClusterkitError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster


def set_of_node(cluster: Cluster, node: str, key: str, value: int) -> Cluster:
    """Set ``key`` (such as `concurrency`) of worker node ``node`` in the inventory file.

    Return the reloaded cluster, without the worker nodes of drained hosts.

    Raises:
        InventoryError: the node was not found, or the edited inventory is invalid. The file is unchanged.
    """
    for file in reversed(_files(cluster)):  # in Ansible, the last file that defines a key wins
        text = file.read_text(encoding="utf-8")
        entry = _entry(text, node)
        if entry is None:
            continue
        file.write_text(_changed(text, entry, key, value), encoding="utf-8")
        durable.flush(file)  # in place, to keep the file's owner, mode and links
        try:
            return _reloaded(cluster, node, key, value)
        except ClusterkitError as error:
            file.write_text(text, encoding="utf-8")
            durable.flush(file)
            raise InventoryError(
                f"{file}: {key} of worker node {node!r} cannot be changed by this command: {error}",
                next_step=f"set `{key}: {value}` in that file, then run `{cluster.command('cluster up')}`",
            ) from error
    if (shared := cluster.shared_file) and _entry(shared.read_text(encoding="utf-8"), node):
        raise InventoryError(
            f"{shared}: worker node {node!r} is shared through `extends`,"
            " so changing it would also change other clusters",
            next_step=f"copy `worker_nodes` to {_files(cluster)[-1]} and run the command again",
        )
    raise InventoryError(
        f"{cluster.directory}: worker node {node!r} was not found in group_vars/all",
        next_step=f"add `{{name: {node}, {key}: {value}}}` to `worker_nodes`, then run"
        f" `{cluster.command('cluster up')}`",
    )


def _files(cluster: Cluster) -> list[Path]:
    folder = cluster.directory / "group_vars"
    files = [path for path in (folder / "all", *folder.glob("all.*")) if path.exists()]
    return sorted(file for path in files for file in (path.iterdir() if path.is_dir() else [path]))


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
