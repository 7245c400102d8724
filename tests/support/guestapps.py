"""The further apps of a cluster, as their own teams see them: an export, and clients without TLS."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import amqp
import redis
import yaml
from harness import WAIT_TIMEOUT, LocalCluster

from clusterkit.ops.inventory.model.existing import Existing
from clusterkit.ops.operations.access import apps
from clusterkit.runtime._util.rabbitmq_api import HttpApi

#: The name of the owner's queue and policy too, so that a deployment could mistake one for the other.
QUEUE = "default"


@dataclass
class Guest:
    """An app's exported URLs. ``settings`` are the inventory keys that the export has printed."""

    servers: Existing
    settings: dict[str, Any]

    @classmethod
    def export(cls, owner: LocalCluster, name: str, folder: Path) -> Guest:
        done = owner.make("app-export", f"NAME={name}", f"OUT={folder}")
        secrets = folder / apps.SECRETS_FILE
        servers = Existing(**yaml.safe_load(secrets.read_text()))
        assert secrets.stat().st_mode & 0o777 == 0o600
        assert all(
            server.password not in done.stdout + done.stderr for server in (servers.broker, servers.store)
        )
        return cls(servers, yaml.safe_load(done.stdout.partition("deploy it:")[2]))

    @property
    def vhost(self) -> str:
        return self.servers.broker.path

    @property
    def api(self) -> HttpApi:
        url, login = self.servers.api, self.servers.broker
        return HttpApi(f"http://{url.addresses[0]}", login.user, login.password, timeout=WAIT_TIMEOUT)

    @contextlib.contextmanager
    def channel(self, vhost: str = "") -> Iterator[Any]:
        """Log in to ``vhost``, or to the app's own."""
        url = self.servers.broker
        connection = amqp.Connection(
            url.addresses[0], url.user, url.password, virtual_host=vhost or self.vhost
        )
        try:
            connection.connect()
            yield connection.channel()
            connection.close()
        finally:
            connection.collect()

    def store(self, address: str = "") -> Any:
        """Return a client with the app's login, for the store at ``address`` or the app's own."""
        url = self.servers.result_url.replace(own := self.servers.store.addresses[0], address or own)
        return redis.Redis.from_url(url, socket_timeout=WAIT_TIMEOUT)

    def leave_work(self) -> None:
        """Leave a message and a result, with a policy and a binding that the owner's vhost has too."""
        policy = {"pattern": ".*", "apply-to": "queues", "definition": {"max-length": 7}}
        for name in (QUEUE, "unlisted"):
            self.api.request("PUT", f"policies/{self.vhost}/{name}", policy)
        with self.channel() as channel:
            channel.exchange_declare("celery", "topic", durable=True, auto_delete=False)
            channel.queue_declare(
                QUEUE, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"}
            )
            channel.queue_bind(QUEUE, "celery", QUEUE)
            channel.basic_publish_confirm(amqp.Message(b"a task"), "celery", QUEUE)
        with self.store() as store:
            store.set("celery-task-meta-1", self.vhost)

    def holdings(self) -> dict[str, Any]:
        """Return all that the app can see of its own."""
        with self.channel() as channel, self.store() as store:
            return {
                "waiting": channel.queue_declare(QUEUE, passive=True).message_count,
                "results": {key: store.get(key) for key in store.scan_iter("celery-*")},
                "store process": store.info()["run_id"],
                **{kind: self.api.request("GET", kind) for kind in ("policies", "bindings")},
            }
