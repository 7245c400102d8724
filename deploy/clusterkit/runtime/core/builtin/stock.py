"""Restore Celery's default behaviour (`celery_settings: stock`), so that fault tests can show task loss.

The defaults are early acknowledgements, no publisher confirms, no `mandatory` flag, and Celery's own classes.
The app still uses the cluster's addresses, passwords and queue names.
"""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Any

from celery import Celery
from celery.app.defaults import DEFAULTS

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.core.store.connection import store_addresses

if TYPE_CHECKING:
    from collections.abc import Iterable

    from clusterkit.runtime.contract.cluster_file import ClusterFile

#: These keep their cluster values, or no message would reach the queues.
_EXCHANGE_SETTINGS = {"task_default_exchange", "task_default_exchange_type"}


def undo(app: Celery, cluster: ClusterFile, changed: Iterable[str]) -> None:
    """Undo clusterkit's changes to `app`: restore Celery's classes, and reset the settings in `changed`."""
    app.amqp_cls, app.control_cls = Celery.amqp_cls, Celery.control_cls
    defaults = {name: DEFAULTS[name] for name in changed if name in DEFAULTS}
    apps.hold(app, **{name: defaults[name] for name in defaults.keys() - _EXCHANGE_SETTINGS})
    apps.hold(
        app,
        broker_transport_options={},
        broker_failover_strategy=DEFAULTS["broker_failover_strategy"],
        clusterkit_publish_deadline=None,
        **_results(cluster),
    )


def _results(cluster: ClusterFile) -> dict[str, Any]:
    urls = cluster.result_url
    settings: dict[str, Any] = {"result_backend": urls}
    if cluster.store_tls:
        settings["redis_backend_use_ssl"] = {
            "ssl_cert_reqs": ssl.CERT_REQUIRED,
            "ssl_ca_certs": cluster.store_ca or None,
        }
    if cluster.result_master:
        login = store_addresses(cluster)[0]
        settings["result_backend_transport_options"] = {
            "master_name": cluster.result_master,
            "sentinel_kwargs": {
                "username": login.username,
                "password": login.password,
                **(
                    {"ssl": True, "ssl_cert_reqs": "required", "ssl_ca_certs": cluster.store_ca or None}
                    if cluster.store_tls
                    else {}
                ),
            },
        }
    return settings
