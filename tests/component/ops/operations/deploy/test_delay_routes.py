"""Each way to declare a topology replaces kombu's route for delayed tasks, which stock workers add."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from kombu.transport.native_delayed_delivery import (
    bind_queue_to_native_delayed_delivery_exchange,
    declare_native_delayed_delivery_exchanges_and_queues,
    level_name,
)

from clusterkit.ops.compose import compose
from clusterkit.ops.config import topology
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.config.topology import DELAY_ENTRY, DELAY_EXCHANGE
from clusterkit.ops.operations.deploy.existing_vhost import VirtualHost
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.queues import DUE_EXCHANGE, due_queue, queues
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually

#: Seconds of delay -> the levels that the message must have waited in.
SHORT = {0: [], 1: [0], 3: [0, 1]}
#: Seconds of delay -> the level that the message stays in.
LONG = {2**14 + 1: 14, 2**27 - 1: 26, 2**27: 27}


def with_ansible(live: LiveCluster) -> None:
    broker = live.administrator()

    def routes(declared: dict[str, Any]) -> dict[str, Any]:
        policies = [policy for policy in declared["policies"] if policy["apply-to"] == "exchanges"]
        return {"vhosts": [{"name": live.name}], "bindings": declared["bindings"], "policies": policies}

    def request(method: str, path: str, body: Any = None) -> Any:
        if method == "GET":  # a full export would race with other tests, which delete their virtual hosts
            return routes(broker.declared())
        return broker.request(method, path, body)

    wanted = routes(topology.declared(live.model, live.name))
    module = importlib.import_module("rabbitmq_definitions")
    module.reconcile(SimpleNamespace(request=request), wanted, "", "", check_mode=False)


def on_existing_broker(live: LiveCluster) -> None:
    servers = Servers(live.model, secrets.of(live.model))
    api = servers.api("operator")
    broker = Broker(api.origins, api.user, api.password, api.ca_file, live.name, access="administrator")
    broker.timeout = WAIT_TIMEOUT
    VirtualHost(servers, broker).declare()


def with_compose(live: LiveCluster) -> None:
    compose._apply_definitions(live.model, secrets.of(live.model))


def keys_of(live: LiveCluster, exchange: str) -> set[str]:
    bindings = live.shared.api.request("GET", f"exchanges/{live.name}/{exchange}/bindings/source")
    return {binding["routing_key"] for binding in bindings}


@pytest.mark.parametrize("declare", [with_ansible, on_existing_broker, with_compose])
def test_each_delayed_message_has_one_route_after_every_step(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch, declare: Callable[[LiveCluster], None]
) -> None:
    app, request = live.producer(), Broker.request
    steps: list[str] = []

    def send(step: str) -> None:
        steps.append(step)
        with app.connection_for_write() as connection:
            for delay in (*SHORT, *LONG):
                message = amqp.Message(b"", application_headers={"step": step, "delay": delay})
                key = ".".join([*f"{delay:028b}", "cpu"])
                connection.default_channel.basic_publish_confirm(message, DELAY_ENTRY, key)

    def request_and_send(broker: Broker, method: str, path: str, *arguments: Any, **options: Any) -> Any:
        reply = request(broker, method, path, *arguments, **options)
        if method != "GET":
            send(f"{method} {path}")
        return reply

    with connected(live.model) as connection:
        for queue in ("cpu", *map(level_name, LONG.values())):
            connection.default_channel.queue_purge(queue)
        connection.default_channel.exchange_delete(DELAY_ENTRY)
        connection.default_channel.queue_unbind(due_queue("cpu"), DUE_EXCHANGE, "#.cpu")
    live.administrator().remove_policy(DELAY_EXCHANGE)
    monkeypatch.setattr(Broker, "request", request_and_send)
    for state in ("only kombu's route", "both routes, after a stock worker's start"):
        with connected(live.model) as connection:
            declare_native_delayed_delivery_exchanges_and_queues(connection, "quorum")
            bind_queue_to_native_delayed_delivery_exchange(connection, *queues(["cpu"], declare=True))
        assert "0.#" in keys_of(live, DELAY_ENTRY)
        assert keys_of(live, DELAY_EXCHANGE) == {"#.cpu"}
        send(state)
        declare(live)
        assert "0.#" not in keys_of(live, DELAY_ENTRY)
        assert not keys_of(live, DELAY_EXCHANGE)

    levels = [level_name(level) for level in LONG.values()]
    eventually(lambda: set(map(live.waiting, levels)) == {len(steps)}, what="each long delay waits once")
    arrived = [message.headers for message in live.take("cpu", len(steps) * len(SHORT))]
    for delay, passed in SHORT.items():
        own = [headers for headers in arrived if headers["delay"] == delay]
        assert sorted(headers["step"] for headers in own) == sorted(steps)
        for headers in own:
            deaths = {death["queue"] for death in headers.get("x-death", ())}
            assert deaths - {due_queue("cpu")} == set(map(level_name, passed))
