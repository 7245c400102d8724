"""Test the broker's behaviour with temporary queues, which need neither a deployment nor a worker."""

import contextlib
import re
import secrets
from typing import Any, Final
lazy from collections.abc import Callable, Iterator

from amqp import Message
from amqp.exceptions import AMQPError, MessageNacked
lazy from kombu import Connection

from clusterkit.ops.config import topology
from clusterkit.ops.health.preflight.report import Check, Verdict
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.contract.size_limits import CONSUMERS_PER_CHANNEL
from clusterkit.runtime.contract.x_death import NOTIFICATIONS, last_death
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.management import Broker

#: The verdict, what was observed, and the fix.
type _Result = tuple[Verdict, str, str]

#: Seconds to wait for each reply of the broker, and for a probe to arrive.
TIMEOUT = 60.0
#: Milliseconds after which RabbitMQ deletes the queues of a command that was killed.
_EXPIRES: Final = 600_000
#: Declared only when a worker or Flower starts.
_CELERY_EXCHANGES: Final = ("celeryev", "celery.pidbox", "reply.celery.pidbox")
_REPLICAS: Final = 3
_REQUIREMENT: Final = (
    "use RabbitMQ 3.10 or later, and a `policymaker` login with all permissions on its vhost"
)


class Probes:
    """Sends one message through a delay queue, a task queue and a dead-letter queue like the cluster's."""

    def __init__(self, cluster: Cluster, broker: Broker, connection: Connection) -> None:
        self._cluster, self._broker, self._connection = cluster, broker, connection
        self._name = topology.PROBE_PREFIX + secrets.token_hex(4)
        self._delay, self._task, self._dead = (f"{self._name}.{kind}" for kind in ("delay", "task", "dead"))

    def run(self, missing_queues: int) -> Iterator[Check]:
        """Yield a check for each probe. The cluster is going to declare ``missing_queues`` more queues."""
        # Each step needs the one before, or the connection that a refusal may have closed.
        steps: dict[str, Callable[[], _Result]] = {
            "capacity": lambda: self._capacity(missing_queues),
            "quorum-queues": self._quorum_queues,
            "delayed-tasks": self._delayed,
            "dead-letters": self._dead_lettered,
            "consumers": self._consumers,
            "message-size": self._largest_message,
        }
        failed = ""
        try:
            for name, step in steps.items():
                if failed:
                    yield Check(name, Verdict.UNKNOWN, f"not tried, because the probe `{failed}` failed")
                    continue
                try:
                    check = Check(name, *step())
                except (AMQPError, MessageNacked, OSError, ClusterUnreachableError) as error:
                    check, failed = Check(name, *self._explain(str(error) or type(error).__name__)), name
                failed = name if check.verdict is Verdict.REFUSED else failed
                yield check
        finally:
            queues = (
                f"{self._broker.scoped('queues')}/{queue}" for queue in (self._delay, self._task, self._dead)
            )
            for path in (*queues, f"{self._broker.scoped('policies')}/{self._name}"):
                with contextlib.suppress(ClusterUnreachableError):  # also if it was not created
                    self._broker.request("DELETE", path)

    def _explain(self, error: str) -> _Result:
        if size := re.search(r"larger than .*max size (\d+)", error):
            wanted = self._cluster.max_message_size
            what = f"the broker accepts messages of up to {int(size[1]):,} bytes, not {wanted:,}"
            return Verdict.REFUSED, what, f"set `max_message_size: {size[1]}` in the inventory"
        if re.search(r"(queue|exchange) limit|consumers per channel", error):
            fix = "ask the broker's operator to raise the limit, or use fewer queues"
            return Verdict.REFUSED, f"the cluster exceeds a limit of the broker ({error})", fix
        # A probe that the broker never answered shows nothing about its settings.
        if re.search(r"PRECONDITION_FAILED|ACCESS_REFUSED|NOT_ALLOWED|NOT_IMPLEMENTED|HTTP Error 4", error):
            return Verdict.REFUSED, f"the broker rejected a probe ({error})", _REQUIREMENT
        return Verdict.UNKNOWN, f"the probe did not finish ({error})", "try again"

    def _capacity(self, queues: int) -> _Result:
        """Declare as many queues and exchanges as are missing, because the API reports no such limit."""
        wanted = {exchange["name"] for exchange in topology.declared(self._cluster)["exchanges"]}
        wanted |= {*self._cluster.app_exchanges, *_CELERY_EXCHANGES}
        wanted -= {
            exchange["name"] for exchange in self._broker.items(self._broker.scoped("exchanges"), "name")
        }
        channel: Any = self._connection.channel()
        names: list[str] = []
        try:
            while len(names) < queues:
                names.append(channel.queue_declare(exclusive=True).queue)
            for number in range(len(wanted)):  # each ends with the queue that it is bound to
                exchange = f"{self._name}.{number}"
                channel.exchange_declare(exchange, "fanout", auto_delete=True)
                channel.queue_bind(names[0], exchange)
        finally:
            for name in names:
                channel.queue_delete(name)
        return Verdict.HOLDS, f"the broker had room for {queues} more queues and {len(wanted)} exchanges", ""

    def _quorum_queues(self) -> _Result:
        declared = fitted(topology.declared(self._cluster, self._broker.vhost), self._broker.version())
        policy = next(policy for policy in declared["policies"] if policy["name"] == NOTIFICATIONS)
        policy["definition"]["dead-letter-routing-key"] = self._dead
        # The priority is for foreign policies that leave out only the cluster's own queues.
        policy |= {"name": self._name, "pattern": f"^{re.escape(self._task)}$", "priority": 2**15}
        self._broker.request("PUT", f"{self._broker.scoped('policies')}/{self._name}", policy)
        delay = next(
            queue["arguments"] for queue in declared["queues"] if queue["name"] == f"{DELAY_PREFIX}0"
        )
        delay |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self._task}
        channel: Any = self._connection.channel()
        for name, own in ((self._dead, {}), (self._task, {}), (self._delay, delay)):
            arguments = {"x-queue-type": "quorum", "x-expires": _EXPIRES, **own}
            channel.queue_declare(name, durable=True, auto_delete=False, arguments=arguments)
        queues = self._broker.queues()
        if self._task not in queues or queues[self._task].type != "quorum":
            return Verdict.REFUSED, "the broker did not create a quorum queue when asked to", _REQUIREMENT
        counts = [
            len(queues[queue].members) for queue in (self._task, *self._cluster.queues) if queue in queues
        ]
        if (replicas := min(filter(None, counts), default=0)) >= _REPLICAS:
            return (
                Verdict.HOLDS,
                f"quorum queues have {replicas} replicas, and survive the loss of a node",
                "",
            )
        if not replicas:
            return Verdict.UNKNOWN, "the broker did not say how many replicas a quorum queue has", ""
        what = f"quorum queues have {replicas} replica(s), so tasks can be lost with a broker node's disk"
        return Verdict.WEAKER, what, f"use a broker of {_REPLICAS} nodes"

    def _delayed(self) -> _Result:
        self._publish(self._delay, b"probe")
        if self._receive(self._task) != "expired":
            return Verdict.REFUSED, "a message that was delayed by 1 s did not arrive", _REQUIREMENT
        return Verdict.HOLDS, "a message that was delayed by 1 s arrived", ""

    def _dead_lettered(self) -> _Result:
        if self._receive(self._dead) != "rejected":
            what = (
                "a rejected message was not dead-lettered, so the broker does not apply clusterkit's policy"
            )
            return Verdict.REFUSED, what, "use a virtual host in which nothing changes or overrides policies"
        return Verdict.HOLDS, "a rejected message reached a dead-letter queue", ""

    def _largest_message(self) -> _Result:
        size = self._cluster.max_message_size
        self._publish(self._dead, bytes(size))
        return Verdict.HOLDS, f"the broker confirmed a message of {size:,} bytes (`max_message_size`)", ""

    def _consumers(self) -> _Result:
        most = max([CONSUMERS_PER_CHANNEL, *(len(node.queues) for node in self._cluster.worker_nodes)])
        channel: Any = self._connection.channel()
        for _ in range(most):
            channel.basic_consume(self._task)
        return Verdict.HOLDS, f"a channel can have {most} consumers, as a worker node needs", ""

    def _publish(self, queue: str, body: bytes) -> None:
        channel: Any = self._connection.channel()
        message = Message(body, delivery_mode=2)
        channel.basic_publish_confirm(message, "", queue, timeout=TIMEOUT, confirm_timeout=TIMEOUT)

    def _receive(self, queue: str) -> str:
        """Reject the next message of ``queue``. Return why it was dead-lettered, or "" if none arrives."""
        channel: Any = self._connection.channel()
        received: list[Any] = []
        tag = channel.basic_consume(queue, callback=received.append)
        with contextlib.suppress(TimeoutError):
            while not received:
                self._connection.drain_events(timeout=TIMEOUT)
        channel.basic_cancel(tag)  # before giving up: a broker that has stopped answering raises here
        if not received:
            return ""
        channel.basic_reject(received[0].delivery_tag, requeue=False)
        return str(last_death(received[0].headers or {}).get("reason"))
