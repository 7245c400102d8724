"""Rules about the inventory's `serializers`, `result_backend` and `beat_scheduler`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime.core.config.app_choices import GUIDE
from clusterkit.runtime.release.checks import review
from clusterkit.runtime.release.checks.findings import Fix, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


def _serializers(manifest: Manifest) -> dict[str, str]:
    return manifest.get("choices", {}).get("serializers", {})


@rule(
    "error",
    "the app signs its messages (serializer auth), which clusterkit does not support",
    fix="remove setup_security() from the app; the broker already authenticates every producer",
)
def signed_messages(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Flower and clusterkit's commands could neither read nor send signed messages."""
    return (what for what, name in _serializers(manifest).items() if name == "auth")


@rule(
    "error",
    "the app uses serializers that the inventory does not enable",
    fix="list them in `serializers` in the inventory, or use JSON",
)
def serializer_not_enabled(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """Workers accept only JSON and the inventory's [`serializers`](../howto/app-settings.md#serializers)."""
    used = {what: name for what, name in _serializers(manifest).items() if name != "auth"}
    yield from (f"{what}: {name}" for what, name in used.items() if name not in cluster.serializers)
    names = ", ".join(sorted({*cluster.serializers, *used.values()}))
    yield Fix(f"set `serializers: [{names}]` in the inventory, or use JSON; see {GUIDE}")


@rule(
    "error",
    "the inventory enables serializers that the app has not installed",
    fix="correct the name, or add the serializer's package to the app's dependencies",
)
def serializer_not_installed(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """A worker does not start if it must accept a serializer that kombu does not know."""
    if installed := manifest.get("choices", {}).get("installed"):
        for name in sorted(set(cluster.serializers) - set(installed)):
            yield f"{name} is not one of {', '.join(installed)}"


@rule(
    "warning",
    "workers would dead-letter a call of these tasks, because they do not accept its serializer",
    fix=f"if the app calls these tasks, add the serializer to `serializers` in the inventory ({GUIDE})",
)
def unaccepted_serializer(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """The app's own `accept_content` excludes the serializer too, so the task may be a library's, unused."""
    unaccepted = manifest.get("choices", {}).get("unaccepted", {})
    return (f"{task}: {name}" for task, name in unaccepted.items() if name not in cluster.serializers)


@rule(
    "warning",
    "anyone who can submit a task can run any code on the workers",
    fix=f"use JSON or msgpack, or accept this finding if you trust every producer ({GUIDE})",
)
def unsafe_serializer(cluster: Cluster, _: Manifest) -> Iterator[str]:
    """Decoding a message of pickle, or of a variant such as dill, can run code."""
    # By name, because the app registers its variants: dill, cloudpickle, jsonpickle.
    return (f"serializers: {name}" for name in cluster.serializers if "pickle" in name or "dill" in name)


@rule(
    "warning",
    "the app replaces Celery's JSON decoder, which reads every producer's messages",
    fix="check that the replacement is safe for untrusted input (SECURITY.md), then accept this finding",
)
def own_json_decoder(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Workers rely on JSON to keep producers from running code."""
    if manifest.get("choices", {}).get("own_json_decoder"):
        yield "the decoder of application/json"


@rule(
    "error",
    "the cluster has `result_backend: app`, but the app has no usable result backend",
    fix="remove `result_backend: app`, or give the app a result_backend such as Redis or a database",
)
def unusable_result_backend(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """`rpc://` is not supported, because it needs a queue for each caller."""
    own = manifest.get("choices", {}).get("result_backend")
    if cluster.result_backend == "app" and own in {"", "disabled", "rpc"}:
        yield f"result_backend is {'rpc' if own == 'rpc' else 'not set'}"
        if review.is_omitted(cluster, "result_backend"):  # the first deployment has followed the app
            yield Fix("set `result_backend: cluster` in the inventory, or restore the app's result_backend")


@rule(
    "info",
    "results and chords are only as durable as the app's backend",
    fix=f"replicate and back up that backend yourself ({GUIDE})",
)
def own_result_backend(cluster: Cluster, _: Manifest) -> Iterator[str]:
    """A task that runs twice can break its chord with a cache backend, or with Redis before Celery 5.7."""
    if cluster.result_backend == "app":
        yield "result_backend: app: a redelivered task runs again even if it had succeeded"


@rule(
    "info",
    "the schedule is not monitored or backed up, and a takeover can repeat or skip a run",
    fix=f"use a scheduler that keeps its state in a shared database ({GUIDE})",
)
def own_scheduler(cluster: Cluster, _: Manifest) -> Iterator[str]:
    """The app's [own scheduler class](../howto/app-settings.md#beat-scheduler) replaces clusterkit's."""
    if cluster.app_scheduler:
        yield f"beat_scheduler: {cluster.app_scheduler}"
