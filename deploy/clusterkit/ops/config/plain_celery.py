"""The exported files for a producer that runs stock Celery and cannot import clusterkit."""

import re
import shutil
from importlib import metadata, resources
from pprint import pformat
from string import Template
from typing import Any, Final
lazy from collections.abc import Mapping
lazy from pathlib import Path

from clusterkit.ops.common import durable
from clusterkit.ops.config import cluster_files
from clusterkit.runtime.configuration import PUBLISH_DEADLINE
from clusterkit.runtime.contract import notices
from clusterkit.runtime.contract.queues import EXCHANGE
from clusterkit.runtime.contract.schedule_keys import PREFIX
from clusterkit.runtime.core.config import url_variables
from clusterkit.runtime.core.store import chord_state
from clusterkit.runtime.core.store.connection import REPLY_TIMEOUT, store_addresses
lazy from clusterkit.ops.inventory.model import Producer
lazy from clusterkit.runtime.contract.cluster_file import ClusterFile

_PACKAGE: Final = "cluster_celery"
_CLIENT_FILE: Final = "client.pem"
#: The loader and the modules that it imports.
_COPIED: Final = (
    *("compat/app/loader", "compat/app/bindings", "compat/app/targets"),
    *("contract/custom_properties", "contract/inspection", "contract/priority_order"),
    *("compat/app/refusals", "contract/app_queues", "contract/notices"),
    *("masking/masker", "masking/hidden_arguments", "masking/secret_patterns", "masking/secret_values"),
    *("masking/previews", "compat/app/priority_converter"),
    *("contract/parameters", "contract/stored_results", "contract/workflow"),
    *("core/publish/deadline", "core/publish/connecting", "core/causes", "contract/message_size", "errors"),
    *("compat/monitoring/announcer", "compat/monitoring/inspector"),
    *("core/store/exported_backends", "core/store/confirmation", "compat/results/redis_client"),
)
#: How those files import each other. Their copies share one package.
_IMPORT: Final = re.compile(r"^from clusterkit\.runtime[\w.]* ", re.MULTILINE)
#: What Celery's Redis backend imports, but Celery does not require. Both are pure Python.
_LIBRARIES: Final = ("redis", "packaging")
_INIT: Final = """\
import os
import sys

# Last, so that the program's own packages take precedence.
sys.path.append(os.path.join(os.path.dirname(__file__), "libraries"))
"""
_MODULE: Final = Template('''\
"""Celery settings of producer `$name` of cluster `$cluster`. This file contains passwords."""

import ssl
import sys
import warnings
from pathlib import Path

from kombu import Exchange, Queue

_FOLDER = Path(__file__).resolve().parents[1]
_EXCHANGE = Exchange("$exchange", type="topic", no_declare=True)


def _queue(name):
    # The queue type makes Celery send delayed tasks through the broker's delay queues.
    return Queue(name, _EXCHANGE, name, no_declare=True, queue_arguments={"x-queue-type": "quorum"})


$settings
priority_order = "$priority_order"
publish_deadline = $publish_deadline
max_message_size = $max_message_size
is_balanced = $is_balanced
confirming_replicas = $confirming_replicas
chord_kept = $chord_kept

if priority_order == "redis" and f"{__package__}.loader" not in sys.modules:
    warnings.warn(
        "the cluster has `priority_order: redis`, which needs the CELERY_LOADER in celery.env; without that"
        " loader, send priority 9 - n in place of n, and 9 in place of no priority"
    )
''')


class _Code(str):
    """A Python expression in the generated module."""

    __slots__ = ()
    __repr__ = str.__str__


_VERIFY = _Code("ssl.CERT_REQUIRED")


def _path(name: str) -> _Code | None:
    return _Code(f"str(_FOLDER / {name!r})") if name else None


def texts(
    producer: Producer, file: ClusterFile, folder: str, environment: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return the files that connect a stock Celery producer to the cluster, as {relative path: content}.

    The files are `celery.env` and a Python package with Celery settings and a Celery loader. ``file`` has the
    connection settings. ``folder`` is the directory that will hold the files on the producer's machine.
    Of the inventory's ``environment``, only the variables that stand for the cluster's URLs are exported.
    """
    file = cluster_files.exported(file)
    settings = {**_broker(file), **_results(producer, file), **_schedule(file)}
    variables = {
        **url_variables.resolved(environment or {}, file.to_json()),
        "CELERY_BROKER_URL": settings["broker_url"],
        "CELERY_RESULT_BACKEND": settings.get("result_backend"),
        "CELERY_LOADER": f"{_PACKAGE}.loader:Loader",
        "PYTHONPATH": folder,
    }
    assignments = {**settings, "__all__": list(settings)}
    copied = (resources.files("clusterkit.runtime") / f"{name}.py" for name in _COPIED)
    return {
        "celery.env": "".join(f"{name}={value}\n" for name, value in variables.items() if value),
        **({_CLIENT_FILE: file.client_certificate} if file.client_certificate else {}),
        f"{_PACKAGE}/__init__.py": _INIT,
        f"{_PACKAGE}/settings.py": _MODULE.substitute(
            name=producer.name,
            cluster=file.cluster,
            exchange=EXCHANGE,
            priority_order=file.priority_order,
            publish_deadline=PUBLISH_DEADLINE,
            max_message_size=file.max_message_size,
            is_balanced=bool(file.existing_broker),
            confirming_replicas=file.confirming_replicas,
            chord_kept=chord_state.KEPT,
            settings="\n".join(f"{name} = {pformat(value)}" for name, value in assignments.items()),
        ),
        **{
            f"{_PACKAGE}/{module.name}": _IMPORT.sub("from . ", module.read_text("utf-8"))
            for module in copied
        },
    }


def libraries(producer: Producer, file: ClusterFile) -> dict[str, bytes]:
    """Return a copy of redis-py by relative path, if ``producer`` reads the cluster's results.

    An app that had another result backend, or none, lacks it.
    """
    if file.app_backend or not producer.results:
        return {}
    paths = (path for name in _LIBRARIES for path in metadata.files(name) or () if path.suffix != ".pyc")
    files = {str(path): path.read_binary() for path in paths}
    # Before Python 3.11.3, as on Debian 12, redis-py imports this backport for its asyncio client.
    files["async_timeout.py"] = b"from asyncio import timeout\n"
    files[".gitignore"] = b"*\n"
    return {f"{_PACKAGE}/libraries/{name}": content for name, content in files.items()}


def copy_libraries(producer: Producer, file: ClusterFile, folder: Path) -> list[Path]:
    """Write `libraries` into the export in ``folder``. Return the new directory, if there is one."""
    directory = folder / _PACKAGE / "libraries"
    if directory.exists():
        shutil.rmtree(directory)
    for name, content in libraries(producer, file).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    if not directory.exists():
        return []
    durable.flush_tree(directory)
    return [directory]


def _broker(file: ClusterFile) -> dict[str, Any]:
    # For None, kombu takes the first host that it connects to, and expects that name on the others too.
    name = file.broker_name or (None if file.broker_hosts[1:] else file.broker_hosts[0])
    tls = {"ca_certs": _path(file.ca_file), "cert_reqs": _VERIFY, "server_hostname": name}
    if file.client_certificate:
        tls["certfile"] = _path(_CLIENT_FILE)
    return {
        "broker_url": file.broker_url,
        "broker_read_url": None,
        "broker_write_url": None,
        "broker_use_ssl": tls if file.broker_tls else False,
        "broker_transport_options": {"confirm_publish": True, notices.OPTION: notices.EXCHANGE}
        | ({notices.MASKED_KEYS: list(file.masked_keys)} if file.masked_keys else {}),
        "task_queues": [_Code(f"_queue({name!r})") for name in file.queues],
        "task_create_missing_queues": False,
        "task_always_eager": False,
        "task_default_queue": file.default_queue,
        "task_default_exchange": EXCHANGE,
        "task_default_exchange_type": "topic",
        "task_default_routing_key": file.default_queue,
        "task_routes": {name: {"queue": queue} for name, queue in file.tasks.items() if queue},
        "task_send_sent_event": False,  # the loader sends that event
    }


def _store_tls(file: ClusterFile) -> dict[str, Any]:
    tls = {"ssl_ca_certs": _path(file.store_ca), "ssl_cert_reqs": _VERIFY, "ssl_check_hostname": True}
    return tls if file.store_tls else {}


def _sentinel_login(file: ClusterFile) -> dict[str, Any]:
    login, tls = store_addresses(file)[0], _store_tls(file)
    credentials = {"username": login.username, "password": login.password}
    return {**credentials, "socket_timeout": REPLY_TIMEOUT, "ssl": bool(tls), **tls}


def _schedule(file: ClusterFile) -> dict[str, Any]:
    """Return RedBeat's settings, even without the permission, or `save()` would write to the old Redis."""
    addresses = store_addresses(file)
    sentinel = {
        "sentinels": [(address.host, address.port) for address in addresses],
        "sentinel_kwargs": _sentinel_login(file),
        "service_name": file.result_master,
        "username": addresses[0].username,
        "password": addresses[0].password,
        "db": addresses[0].database,
        "socket_timeout": REPLY_TIMEOUT,  # RedBeat would wait forever for a silent master
    }
    return {
        "redbeat_key_prefix": PREFIX,
        "redbeat_redis_url": "redis-sentinel://" if file.result_master else file.result_url,
        "redbeat_redis_options": sentinel if file.result_master else {},
        "redbeat_redis_use_ssl": _store_tls(file) or False,  # with None, RedBeat takes the broker's
    }


def _results(producer: Producer, file: ClusterFile) -> dict[str, Any]:
    if file.app_backend:
        return {}
    if not producer.results:  # Celery would subscribe to the result of each task that it sends
        return {"result_backend": "disabled"}
    login, tls, sentinel = store_addresses(file)[0], _store_tls(file), _sentinel_login(file)
    return {
        "result_backend": file.result_url,
        "result_expires": file.result_expires,
        "result_serializer": "json",  # the loader adds the app's own format
        "result_accept_content": ["json"],
        "redis_username": login.username,  # Celery 5.5 ignores the user name in a Sentinel URL
        "redis_backend_use_ssl": tls or None,
        # Celery would wait 120 s for a master that Sentinel has given up.
        **({"redis_socket_timeout": REPLY_TIMEOUT} if file.result_master else {}),
        "result_backend_transport_options": (
            {"master_name": file.result_master, "sentinel_kwargs": sentinel} if file.result_master else {}
        ),
    }
