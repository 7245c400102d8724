"""Applies clusterkit's settings to a Celery app and connects the app to a cluster."""

from __future__ import annotations

import os
import random
import socket
import ssl
import warnings
from dataclasses import replace
from typing import Any, Final
from urllib.parse import urlsplit

from celery import Celery, bootsteps

from clusterkit.runtime.compat import registry, versions
from clusterkit.runtime.compat.amqp import dead_peers
from clusterkit.runtime.compat.app import apps, refusals
from clusterkit.runtime.compat.registry import Role
from clusterkit.runtime.compat.worker import async_tasks
from clusterkit.runtime.compute import calls
from clusterkit.runtime.contract import notices
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.contract.queues import queues
from clusterkit.runtime.core.builtin import drill, errbacks, probe, stock
from clusterkit.runtime.core.config import app_choices, json_log
from clusterkit.runtime.core.config.celery_settings import NO_LOSS, OPERATION, OVERRIDES
from clusterkit.runtime.core.config.memory_file import MemoryFile
from clusterkit.runtime.core.publish import chord_bodies, groups, sharing
from clusterkit.runtime.core.publish.control import Control
from clusterkit.runtime.core.publish.producer import AMQP, CapturableAMQP, DegradedAMQP
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.masking import masker
from clusterkit.runtime.util.tested import describe_tested

#: Seconds after which a producer's publish fails. Celery and py-amqp block forever while the broker has a
#: memory or disk alarm (celery #5410).
PUBLISH_DEADLINE: Final = 15.0


class PatchStep(bootsteps.Step):
    """Bootstep that applies clusterkit's worker patches to Celery before the pool forks."""

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        registry.apply(Role.WORKER)


class AsyncStep(bootsteps.Step):
    """Bootstep that prepares the app's `async def` tasks before the pool forks."""

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        if any(async_tasks.is_async(task, decorated=True) for task in parent.app.tasks.values()):
            from clusterkit.runtime.worker.execute import coroutines  # noqa: PLC0415 - only these workers need it

            coroutines.attach(parent.app, parent)


class LateAckStep(bootsteps.Step):
    """Bootstep that applies `force_acks_late`, after Celery has applied the app's annotations."""

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        for task in parent.app.tasks.values():
            for option in ("acks_late", "reject_on_worker_lost"):
                vars(task).pop(option, None)
                setattr(type(task), option, True)  # not on the instance: a base class may define a property


def configure(app: Celery) -> Celery:
    """Prepare ``app`` to run on a cluster, and return it.

    The cluster's services and hooks do this automatically; call it in your own programs that submit tasks.
    Call it after the app's configuration, because a later assignment to ``app.conf`` can replace a setting
    that prevents task loss. It may be called again. If ``$CLUSTERKIT_CONFIG`` names a cluster file (addresses
    and credentials), the app connects to that cluster, and otherwise to that of the program's `celery.env`.
    Without either, as in tests, the app only gains clusterkit's built-in tasks and keeps Celery's settings,
    routing and worker.

    Raises:
        NoClusterError: ``$CLUSTERKIT_CONFIG`` names a file that does not exist.
        BadInputError: the cluster file is invalid, or ``$CLUSTERKIT_NODE_FILE`` is missing or invalid.
    """
    return attach(add_tasks(app), with_drills=True)


def add_tasks(app: Celery) -> Celery:
    """Register clusterkit's built-in tasks with ``app``, unless it has them, and return ``app``."""
    _register(app, probe.register)
    _register(app, calls.register)
    _register(app, errbacks.register, chord_bodies.guarded)
    return app


def _register(app: Celery, register: Any, *args: Any) -> None:
    """Call ``register(app, *args)`` once for each app. Celery warns about a task that is registered again."""
    done = vars(app).setdefault("clusterkit_registered", set())
    if register not in done:
        register(app, *args)
        done.add(register)


def attach(app: Celery, *, with_drills: bool = False) -> Celery:
    """Do what `configure` does, but register no task: an app may refuse tasks that it does not know."""
    app.clusterkit_assigned = apps.assigned(app)  # type: ignore[attr-defined, unused-ignore]
    apps.replace(app, "amqp", CapturableAMQP)
    if app.set_as_current:  # type: ignore[attr-defined, unused-ignore]
        # Celery makes the app current only in the thread that created it. In other threads, such as a web
        # server's, a @shared_task would be sent to a broker on localhost.
        app.set_default()
    path = os.environ.get(CONFIG_VARIABLE) or apps.exported_file()
    if path:
        cluster = ClusterFile.load(path)
        join(app, cluster if with_drills else replace(cluster, drills=False))
    return app


def is_configured(app: Celery) -> bool:
    """Return whether ``app`` has been passed to `configure`."""
    return hasattr(app, "clusterkit_assigned")


def protect(app: Celery, *, only_sends: bool = False) -> Celery:
    """Apply the Celery settings, classes and patches that prevent task loss to ``app``, and return ``app``.

    The settings require a cluster's RabbitMQ topology and result store. If the user's code has changed a
    setting since `configure` was called, the user's value is kept. ``only_sends`` is true for a producer.
    """
    versions.require_eager_imports()
    registry.apply(Role.PRODUCER)
    app.steps["worker"].update((PatchStep, AsyncStep))
    is_tested = versions.CAN_PUBLISH if only_sends else not versions.DEGRADED
    apps.replace(app, "amqp", AMQP if is_tested else DegradedAMQP)
    apps.replace(app, "control", Control)
    app.clusterkit_send_group = groups.send  # type: ignore[attr-defined, unused-ignore]
    app.clusterkit_send_task = sharing.send_task  # type: ignore[attr-defined, unused-ignore]
    now = apps.assigned(app)
    before = getattr(app, "clusterkit_assigned", now)
    settings = {**NO_LOSS, **OPERATION}
    apps.assign(
        app, **{name: setting for name, setting in settings.items() if now.get(name) == before.get(name)}
    )
    apps.renew_tasks(app, settings)
    if versions.DEGRADED:
        _degrade(app)
    elif os.environ.get("CLUSTERKIT_NODE_FILE"):
        from clusterkit.runtime.worker.node import resize  # noqa: PLC0415 - producers do not import the worker

        resize.attach(app)
    return app


def _degrade(app: Celery) -> None:
    versions.require_quorum_queues()
    apps.hold(
        app,
        worker_consumer="clusterkit.runtime.worker.degraded:Consumer",
        # Celery cannot raise a prefetch count again on a quorum queue.
        worker_enable_prefetch_count_reduction=False,
    )
    if os.environ.get("CLUSTERKIT_NODE_FILE"):
        from clusterkit.runtime.worker import degraded  # noqa: PLC0415 - producers do not import the worker

        apps.hold(app, worker_concurrency=degraded.concurrency())


def join(app: Celery, cluster: ClusterFile) -> Celery:
    """Configure ``app`` to use a cluster's broker and result store, and return ``app``.

    ``cluster`` holds the addresses, credentials and options, as loaded from the cluster's connection file.
    """
    if is_exported := apps.has_exported_loader(app):
        apps.dismiss_exported_loader(app)
    _connect(protect(app, only_sends=bool(cluster.producer)), cluster)
    if is_exported and not _is_tool(app, cluster):
        apps.pin(app)
    if not cluster.producer:  # services and the operator's command may compute due times
        registry.apply(Role.SCHEDULER)
    may_keep = cluster.serializers or cluster.app_backend or cluster.role in {"worker", "scheduler"}
    if may_keep and not _is_tool(app, cluster):
        apps.derive(app, lambda: _kept(apps.own(app), cluster))
    _warn_if_untested(app, cluster)
    if cluster.force_acks_late:
        app.steps["worker"].add(LateAckStep)
    if cluster.drills:  # the task lets any producer kill worker processes
        _register(app, drill.register)
    if cluster.stock:
        app.steps["worker"].discard(PatchStep)
        stock.undo(app, cluster, NO_LOSS)
        apps.renew_tasks(app, NO_LOSS)
    return app


def _warn_if_untested(app: Celery, cluster: ClusterFile) -> None:
    if versions.DEGRADED and issubclass(app.amqp_cls, AMQP):  # type: ignore[arg-type, unused-ignore]
        return
    if not _is_tool(app, cluster):
        versions.warn_if_untested()
    if versions.DEGRADED and cluster.priority_order == "redis":
        warnings.warn(
            f"`priority_order: redis` needs {describe_tested()}, so the tasks that this process sends run in"
            " RabbitMQ's order: the highest number first",
            stacklevel=3,
        )


def set_publish_deadline(app: Celery, seconds: float) -> None:
    """Replace `PUBLISH_DEADLINE` for ``app``, which has joined a cluster but not yet published."""
    apps.hold(app, clusterkit_publish_deadline=seconds)


def tolerate_unreadable_messages() -> None:
    """Accept messages whose headers cannot be decoded, as a dead-letter queue may hold."""
    registry.apply(Role.DEAD_LETTER_READER)


def _kept(own: Any, cluster: ClusterFile) -> dict[str, Any]:
    """Return the settings of ``own``, the app's configuration, that apply instead of clusterkit's."""
    settings = {name: own[name] for name, rule in OVERRIDES.items() if rule.keeps(own.get(name))}
    if cluster.serializers or cluster.app_backend:
        settings |= app_choices.kept(own, cluster)
    return {**settings, app_choices.KEPT: tuple(settings)}


def _is_tool(app: Celery, cluster: ClusterFile) -> bool:
    """Return whether ``app`` belongs to an operations tool, such as Flower or the `clusterkit` command.

    Tools always use JSON and the cluster's result store, whatever the user's app is configured to use.
    """
    return cluster.role in {"operator", "flower"} or getattr(app, "clusterkit_tool", False)


def _connect(app: Celery, cluster: ClusterFile) -> None:
    declare = cluster.role == "worker" and not cluster.own_queues
    service = os.environ.get("CLUSTERKIT_SERVICE", cluster.role)
    is_trusted = cluster.role in {"worker", "operator", "flower"}
    apps.ignore_environment(app)
    apps.forget_connections(app)
    task_queues = queues(cluster.queues, declare=declare, kind="classic" if cluster.stock else "quorum")
    if cluster.stock or _is_tool(app, cluster):  # Celery's own `app.amqp` and Flower read this setting
        apps.hold(app, task_queues=task_queues)
    apps.hold(
        app,
        broker_url=_broker_url(cluster),
        task_always_eager=False,
        broker_read_url=None,
        broker_write_url=None,
        broker_transport=None,
        broker_login_method=None,
        broker_failover_strategy="round-robin",
        broker_use_ssl=_broker_tls(cluster),
        result_expires=cluster.result_expires,
        clusterkit_queues=task_queues,
        task_default_queue=cluster.default_queue,
        task_default_routing_key=cluster.default_queue,
        broker_transport_options={
            **NO_LOSS["broker_transport_options"],
            # Shown in RabbitMQ's list of connections.
            "client_properties": {"connection_name": f"{service}@{socket.gethostname()}"},
            notices.OPTION: notices.TRUSTED_EXCHANGE if is_trusted else notices.EXCHANGE,
            **({refusals.PASSIVE_QUEUES: cluster.queues} if cluster.producer else {}),
        },
        task_send_sent_event=False,  # `announcer` sends that event
        clusterkit_publish_deadline=None if cluster.may_wait_for_broker else PUBLISH_DEADLINE,
    )
    backend.attach(app, cluster)
    masker.extend(cluster.masked_keys)
    masker.read_variables()
    if versions.DEGRADED and cluster.may_wait_for_broker:
        apps.hold(app, task_publish_retry_policy={"max_retries": None, "interval_max": 1})
    if cluster.log_format == "json":
        json_log.attach(app)


def _broker_url(cluster: ClusterFile) -> str:
    # Shuffled once, to spread processes over the brokers. Celery's "shuffle" strategy picks again at each
    # attempt, and may pick the same dead broker every time.
    urls = cluster.broker_url.split(";")
    random.shuffle(urls)
    if not (cluster.node and cluster.broker_name) or versions.DEGRADED:
        return ";".join(urls)
    # One name for all brokers, as on hosts: with a list, each new connection would try a dead broker first.
    dead_peers.known_hosts[cluster.broker_name] = [str(urlsplit(url).hostname) for url in urls]
    first = urlsplit(urls[0])
    return f"{urls[0].rpartition('@')[0]}@{cluster.broker_name}:{first.port}{first.path}"


def _broker_tls(cluster: ClusterFile) -> dict[str, Any] | bool:
    if not cluster.broker_tls:
        return False
    dead_peers.own_certificates.difference_update(cluster.broker_hosts)
    if not cluster.broker_name:
        dead_peers.own_certificates.update(cluster.broker_hosts)
    pem = cluster.client_certificate
    return {
        **{name: MemoryFile(name, pem) for name in ("certfile", "keyfile") if pem},
        "ca_certs": cluster.ca_file or None,
        "cert_reqs": ssl.CERT_REQUIRED,
        # Makes py-amqp verify the name in the certificate.
        "server_hostname": cluster.broker_name or cluster.broker_hosts[0],
    }
