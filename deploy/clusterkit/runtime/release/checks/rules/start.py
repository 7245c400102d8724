"""Rules about the start of an app's processes."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.release.checks import review
from clusterkit.runtime.release.checks.findings import Fix, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster

_OTHERWISE: Final = "correct the app, or give it what it lacks in `environment`, `secrets` or `app_setup`"
_OWN_LOADER: Final = (
    "celery.env cannot connect an app with its own loader. After the app's configuration, add"
    ' `if os.environ.get("CELERY_LOADER"): from clusterkit.runtime import configure; configure(app)`'
)
_NO_TABLE: Final = r"no such (table|column)|(relation|column) \S+ does not exist|Table \S+ doesn't exist"
#: A library's error message -> its fix. The first match applies.
_FIXES: Final = {
    r"NoPermissionError|StoreRefusedError|[Nn]o permissions to": "the cluster's result store refuses the"
    " app's own keys: give the app its own result backend, and set `result_backend: app`",
    r"PRECONDITION_FAILED": "list the queue in `queues`, and do not declare it in the app",
    r"ACCESS_REFUSED": "list the name in `queues` (for tasks), `app_queues` or `app_exchanges`",
    r"'Channel' object has no attribute": "see `redis-broker-access`: the app takes its broker for Redis",
    r"C_FORCE_ROOT": 'run as another user than root, or set `C_FORCE_ROOT: "1"` in `environment`'
    " in this cluster's group_vars/all.yml",
    r"ModuleNotFoundError|SerializerNotInstalled": "add the package to the app's dependencies, or to"
    " `app_source` with a version, as in NAME>=1",
    _NO_TABLE: "",  # depends on the app
}


@rule("error", "the app does not start", fix=_OTHERWISE, acceptable=True)
def start_failure(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """A node, the scheduler or a producer [failed on throwaway servers](../howto/bring-your-own-app.md).

    Only `clusterkit check` reports this. If the app needs something that only its hosts have, use `--static`.
    """
    failures = manifest.get("start_failures", {})
    roles: dict[str, list[str]] = {}
    for role, output in failures.items():
        roles.setdefault(output.splitlines()[-1], []).append(role)
    fixes = []
    for names in roles.values():
        output = failures[names[0]]
        yield f"{', '.join(names)}: {output}".replace("\n", "\n    ")
        pattern = next((pattern for pattern in _FIXES if re.search(pattern, output)), "")
        only_producers = all(name.startswith("producer-") for name in names)
        if pattern == "ACCESS_REFUSED" and only_producers and manifest.get("has_own_loader"):
            fixes.append(_OWN_LOADER)
        elif pattern == _NO_TABLE and cluster.hooks.before_release:
            fixes.append("migrate the database first: only a deployment runs `hooks`")
        elif pattern == _NO_TABLE:
            fixes.append(review.migration_advice(manifest))
        else:
            fixes.append(_FIXES.get(pattern, _OTHERWISE))
    yield Fix("; ".join(dict.fromkeys(fixes)))


@rule(
    "warning",
    "this code runs as a node starts or stops, so a release stops the old node first, and the canary check"
    " cannot compare the releases",
    fix="set `stop_first: false` on each node that can run this code twice on a host, and `true` elsewhere",
    plural="receivers and bootsteps",
)
def node_hooks(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Such code may bind a port or clear a folder, so a new node must not start beside the old one.

    [Each host then waits for its running tasks](../howto/release.md#stop-the-old-node-first). A node that
    does not start is still rolled back, but a release whose tasks fail is not stopped.
    """
    # Compose always stops a container first, and an external node's own tool replaces that node.
    if cluster.service_backend in {"systemd", "supervisor"} and any(
        node.stop_first is None and not node.external for node in cluster.worker_nodes
    ):
        yield from manifest.get("signatures", {}).get("node_hooks", ())


@rule(
    "warning",
    "each new pool process repeats the numbers of these random number generators",
    fix="create the generator in the task, or in a receiver of `worker_process_init`",
    plural="variables",
)
def inherited_random_state(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """A prefork process inherits a generator's state from the import of the app.

    That is so on stock Celery too. The functions of the modules `random` and `numpy.random` are safe, because
    each process gets a new seed.
    """
    if any(node.pool == "prefork" for node in cluster.worker_nodes):
        yield from manifest.get("random_generators", ())
