"""Fill in the queues, worker nodes and Celery settings that an inventory leaves out.

Omitted queues come from the Celery app's routing. Only a deployment imports the app, so all other commands
use the queues that the last deployment saved.
"""

import contextlib
import json
from typing import Any, Final
lazy from pathlib import Path

from clusterkit.ops.inventory.model.app_settings import APP_SETTINGS_FILE, CHOICES, AppSettings
from clusterkit.ops.inventory.model.cluster import Derivation
from clusterkit.ops.inventory.model.workers import DEFAULT_PROFILE, profiles_of
from clusterkit.ops.inventory.strict import Model
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.errors import BadInputError, NoClusterError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.inventory.rules import RawSettings

#: Stands in for the app's queues until the first deployment.
_CELERY_DEFAULT: Final = "celery"
#: In the state directory of a cluster on hosts: the part of `client.json` that is readable without secrets.
ROUTING_FILE: Final = "routing.json"


class Routing(Model):
    """The queues of a deployed cluster. ``tasks`` maps each task name that clients may send to its queue."""

    queues: tuple[str, ...]
    default_queue: str
    tasks: dict[str, str | None]


def fill(written: RawSettings, state_dir: Path) -> Derivation | None:
    """Add the default `worker_nodes` and `queues` to the raw inventory settings ``written``, in place.

    Return None if the inventory sets `queues`. Otherwise return a `Derivation` with the queue names known so
    far. A deployment later combines those names with the queues in the Celery app's routing.
    """
    raw = written.raw
    raw.setdefault("worker_nodes", _default_nodes(written))
    for_all = [node for _, node in written.nodes() if "queues" not in node]
    derivation = None if "queues" in raw else _fill_queues(written, for_all, deployed(state_dir))
    for node in for_all:
        node["queues"] = list(written.queues or [_CELERY_DEFAULT])
    return derivation


def _default_nodes(written: RawSettings) -> list[dict[str, Any]]:
    """Return the default `worker_nodes`: one node for each `profile` (tuning preset) that the queues use.

    A node cannot consume queues with different profiles.
    """
    queues: dict[str, list[str]] = {}
    for name in written.queues or ():
        [profile] = profiles_of(written.raw, {"queues": [name]}) or [DEFAULT_PROFILE]
        queues.setdefault(profile, []).append(name)
    return [{"name": name, "queues": names} for name, names in queues.items()] or [{"name": DEFAULT_PROFILE}]


def _fill_queues(written: RawSettings, for_all: list[dict[str, Any]], last: Routing | None) -> Derivation:
    raw = written.raw
    lists = [node.get("queues") for _, node in written.nodes()]
    if for_all:  # otherwise no node would consume these
        lists += [
            [raw.get("default_queue")],
            *(producer.get("queues") for _, producer in written.producers()),
        ]
    listed = {name for value in lists if isinstance(value, list) for name in value if isinstance(name, str)}
    derivation = Derivation(
        listed=tuple(sorted(listed)),
        deployed=last.queues if last else (),
        nodes=tuple(str(node.get("name")) for node in for_all),
        includes_default="default_queue" not in raw,
    )
    names = sorted(derivation.retained) or [_CELERY_DEFAULT]
    raw["queues"] = {name: {} for name in names}
    raw.setdefault("default_queue", last.default_queue if last and last.default_queue in names else names[0])
    return derivation


def with_app_settings(cluster: Cluster, raw: dict[str, Any]) -> Cluster:
    """Return ``cluster`` with the deployed app's settings for the keys that the inventory ``raw`` omits."""
    top = (*CHOICES, "result_expires") if cluster.result_backend == "cluster" else CHOICES
    omitted: dict[str, dict[str, Any]] = {"": {key: getattr(cluster, key) for key in top if key not in raw}}
    for node, written in zip(cluster.worker_nodes, raw["worker_nodes"], strict=True):
        keys = (AppSettings.model_fields.keys() & type(node).model_fields) - written.keys()
        if cluster.profile_of(node) != DEFAULT_PROFILE:  # the inventory has chosen these too
            keys -= {"prefetch_multiplier", "time_limit"}
        omitted[node.name] = {key: getattr(node, key) for key in keys}
    cluster = cluster.model_copy(update={"omitted": omitted})
    try:
        saved = json.loads((cluster.state_dir / APP_SETTINGS_FILE).read_bytes())
        history = tuple(map(AppSettings.model_validate, saved))
    except OSError, ValueError, TypeError:  # `cluster up` must be able to rewrite a damaged file
        return cluster
    return cluster.with_app_settings(history) if history else cluster


def deployed(state_dir: Path) -> Routing | None:
    """Return the queues and task routes that the last deployment saved in ``state_dir``, or None."""
    with contextlib.suppress(FileNotFoundError, ValueError):
        return Routing.model_validate_json((state_dir / ROUTING_FILE).read_bytes())
    try:
        file = ClusterFile.load(state_dir / "client.json")
    except NoClusterError, BadInputError:  # `cluster up` must be able to rewrite a damaged file
        return None
    return Routing(queues=tuple(file.queues), default_queue=file.default_queue, tasks=file.tasks)
