"""Gives an app the kit's settings, and points it at a cluster: workers, schedulers, Flower and clients."""

from __future__ import annotations

import os
import random
import socket
import ssl
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime._builtin import calls, drill, errbacks, probe, stock
from clusterkit.runtime._compat import apps, crontabs, dead_peers, delays, ignored_results, ssl_errors
from clusterkit.runtime._config import json_log, schedule_keys
from clusterkit.runtime._config.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime._config.no_loss import NO_LOSS
from clusterkit.runtime._config.queues import queues
from clusterkit.runtime._publish.producer import AMQP, CapturableAMQP
from clusterkit.runtime._store import backend

if TYPE_CHECKING:
    from celery import Celery

#: What is chosen for the operator, not for safety.
OPERATION: Final[dict[str, Any]] = {
    "worker_send_task_events": True,  # Flower shows tasks by their events
    "result_extended": True,  # a result tells its task's name and worker node
    "redbeat_key_prefix": schedule_keys.PREFIX,
    "beat_scheduler": "clusterkit.runtime.services.scheduler:scheduler_of",
    # Seconds: a scheduler looks this often; another takes over when the lock is this old.
    "beat_max_loop_interval": 5,
    "redbeat_lock_timeout": 30,
}


def configure(app: Celery) -> Celery:
    """Prepare ``app`` to run on a cluster and return it; call it before or after the app's own configuration.

    With ``$CLUSTERKIT_CONFIG`` the app joins that cluster (`join`). Without it (a test, a developer's shell)
    the app only gets the kit's built-in tasks: its settings, routing, worker and scheduler stay Celery's own.

    Raises:
        NoClusterError, BadInputError: ``$CLUSTERKIT_CONFIG`` or ``$CLUSTERKIT_NODE_FILE`` names a file that
            is not there or not right.
    """
    app.clusterkit_assigned = apps.assigned(app)
    apps.replace(app, "amqp", CapturableAMQP)
    if app.set_as_current:
        # Celery does so only for the thread that makes the app. In all others, such as those of a web server,
        # a @shared_task would go to a broker on localhost.
        app.set_default()
    probe.register(app)
    calls.register(app)
    errbacks.register(app)
    path = os.environ.get(CONFIG_VARIABLE)
    if path:
        join(app, ClusterFile.load(path))
    return app


def protect(app: Celery) -> Celery:
    """Give ``app`` the settings, classes and workarounds that it has on every cluster, and return it.

    They assume the cluster's RabbitMQ topology and result store. A setting that the app has assigned since
    `configure` keeps its value, so it makes no difference how much later the app joins a cluster.
    """
    # Importing these replaces Celery's revoke commands in this process.
    from clusterkit.runtime._worker import resize  # noqa: PLC0415
    from clusterkit.runtime._worker.control import Control  # noqa: PLC0415

    apps.replace(app, "amqp", AMQP)
    apps.replace(app, "control", Control)
    now = apps.assigned(app)
    before = getattr(app, "clusterkit_assigned", now)
    settings = {**NO_LOSS, **OPERATION}
    app.conf.update({name: value for name, value in settings.items() if now.get(name) == before.get(name)})
    apps.renew_tasks(app, settings)
    resize.attach(app)
    dead_peers.notice()
    ssl_errors.keep_apart()
    ignored_results.tell()
    crontabs.count_in_utc()
    delays.bound()
    return app


def join(app: Celery, cluster: ClusterFile) -> Celery:
    """Point ``app`` at ``cluster`` as the role its file was written for, and return it."""
    _join(protect(app), cluster)
    if cluster.drills:  # the task lets any producer kill worker processes
        drill.register(app)
    if cluster.stock:
        stock.undo(app, cluster, NO_LOSS)
        apps.renew_tasks(app, NO_LOSS)
    return app


def _join(app: Celery, cluster: ClusterFile) -> None:
    declare = cluster.role == "worker"
    service = os.environ.get("CLUSTERKIT_SERVICE", cluster.role)
    apps.ignore_environment(app)
    apps.hold(
        app,
        # Of several brokers each process begins with another, so that they share the load. Not by Celery's
        # "shuffle", which draws again at each try and may draw a dead one every time.
        broker_url=";".join(_shuffled(cluster.broker_url.split(";"))),
        broker_read_url=None,
        broker_write_url=None,
        broker_failover_strategy="round-robin",
        broker_use_ssl=_broker_tls(cluster),
        result_expires=cluster.result_expires,
        task_queues=queues(cluster.queues, declare=declare, kind="classic" if cluster.stock else "quorum"),
        task_default_queue=cluster.default_queue,
        task_default_routing_key=cluster.default_queue,
        broker_transport_options={
            **NO_LOSS["broker_transport_options"],
            # The name operators see in RabbitMQ's list of connections.
            "client_properties": {"connection_name": f"{service}@{socket.gethostname()}"},
        },
        clusterkit_publish_deadline=None if cluster.may_wait_for_broker else PUBLISH_DEADLINE,
    )
    backend.attach(app, cluster)
    if cluster.log_format == "json":
        json_log.attach(app)


def _shuffled(urls: list[str]) -> list[str]:
    return random.sample(urls, len(urls))


def _broker_tls(cluster: ClusterFile) -> dict[str, Any] | bool:
    if not cluster.ca_file:
        return False
    # With a name to look for in the certificate py-amqp also checks that the broker is the one meant.
    return {
        "ca_certs": cluster.ca_file,
        "cert_reqs": ssl.CERT_REQUIRED,
        "server_hostname": cluster.broker_name,
    }


#: Seconds after which a producer that cannot publish gets an error. Neither Celery nor py-amqp
#: gives one while the broker holds publishers back in a memory or disk alarm (celery #5410).
PUBLISH_DEADLINE: Final = 15.0
