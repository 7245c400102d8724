"""Every way in which the worker or a command moves a message, run in this process on real servers.

Each method of `Worker` and `Commands` that `WAYS` names puts one task into a queue, and tries to move it.
"""

from __future__ import annotations

import contextlib
import json
import time
import uuid
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import amqp
from celery import Celery
from celery.concurrency import thread
from celery.exceptions import Reject
from celery.worker import state

from clusterkit.extras.imports.importing import Report
from clusterkit.ops.config import cluster_files
from clusterkit.ops.queues import dead_letters, shovel
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract import parameters
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import DEFERRED, SENT
from clusterkit.runtime.contract.queues import DELAY_EXCHANGE, EXCHANGE
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.config import stops
from clusterkit.runtime.monitor.flower.jobs import Job
from clusterkit.runtime.monitor.history.queries import Kept
from clusterkit.runtime.monitor.queues.dead_message import Selection
from clusterkit.runtime.worker.admit.step import Answer, Policy
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.settle import deferral, republish
from tests.support.clusters.faults import Faults
from tests.support.fakes.workernode import Node
from tests.support.harness import eventually
from tests.support.servers.oldbroker import OldBroker

QUEUE, OTHER, OLD = "cpu", "io", "old"
DELAY, DELAYED = 2**10, "celery_delayed_10"
BODY = json.dumps([["é"], {}, {}], ensure_ascii=False).encode()
DEATH = {"x-death": [{"queue": QUEUE, "reason": "rejected", "count": 1}]}
#: The headers of a call of the task `unknown`, which its sender has.
OF_NEXT_RELEASE: dict[str, Any] = {parameters.HEADER: "unknown()", DEFERRED: 4 * DELAY}


class Way(NamedTuple):
    """Where a way sends the copy. Without a confirm: how it settles the original, and where that stays."""

    mover: str
    exchange: str
    target: str
    fallback: list[str]
    stays_in: str


WAYS = {
    "fail": Way("worker", FAILED, FAILED, ["reject"], DEAD_LETTERS),
    "defer": Way("worker", DELAY_EXCHANGE, DELAYED, ["requeue"], QUEUE),
    "defer_unknown": Way("worker", DELAY_EXCHANGE, DELAYED, ["requeue"], QUEUE),
    "pause": Way("worker", EXCHANGE, QUEUE, [], QUEUE),
    "retry": Way("commands", EXCHANGE, QUEUE, [], DEAD_LETTERS),
    "retry_on_the_page": Way("commands", EXCHANGE, QUEUE, [], DEAD_LETTERS),
    "shovel": Way("commands", EXCHANGE, QUEUE, [], OTHER),
    "forward": Way("commands", EXCHANGE, QUEUE, [], OLD),
}


class Mover:
    """Puts tasks into queues, and takes them out, past the tap. `id` is that of the last task."""

    def __init__(self, faults: Faults) -> None:
        self.faults, self.id = faults, ""
        #: The body, and more headers and properties, of the next tasks.
        self.body = BODY
        self.headers: dict[str, Any] = {}
        self.properties: dict[str, Any] = {}

    def put(self, queue: str, task: str = "succeed", /, **more: Any) -> str:
        self.id = more.get("id") or str(uuid.uuid4())
        headers = {"task": task, "id": self.id, SENT: time.time(), **self.headers, **more}
        headers = {name: value for name, value in headers.items() if value is not None}
        usual = {"content_type": "application/json", "content_encoding": "utf-8", "correlation_id": self.id}
        message = amqp.Message(self.body, application_headers=headers, **usual | self.properties)
        self.faults.channel.basic_publish_confirm(message, "", queue, mandatory=True)
        return self.id

    def get(self, queue: str, channel: Any, task_id: str = "") -> Any:
        """Wait for the task's message. Those before it are left over from earlier tests, and are removed."""
        channel.auto_decode, wanted = False, task_id or self.id

        def find() -> Any:
            while (found := channel.basic_get(queue)) and (found.headers or {}).get("id") != wanted:
                channel.basic_ack(found.delivery_tag)
            return found

        return eventually(find, what=f"the task is in {queue}", every=0.01)

    def take(self, queue: str, task_id: str = "") -> Any:
        """Remove and return the task's message."""
        found = self.get(queue, self.faults.channel, task_id)
        self.faults.channel.basic_ack(found.delivery_tag)
        return found

    def disconnect(self) -> None:
        """Give up the unacknowledged messages."""


def _app(faults: Faults, role: str) -> Celery:
    file = faults.cluster.file(role)
    tapped = replace(file, broker_url=faults.tapped(file.broker_url))
    return join(configure(Celery(role, set_as_current=False)), tapped)


def _task(task: Any, _: str) -> None:
    """Do what the task's name says. The header `meanwhile` has attributes to set on the worker's request."""
    task.app.runs.append(task.request.id)
    for request in state.active_requests:
        task.app.last_request = request
        vars(request).update(task.request.get("meanwhile", {}))
    if task.name.startswith("fail"):
        raise LookupError("no row")
    if task.name == "reject":
        raise Reject("no")


class Worker(Mover, Policy):
    """A worker node with one thread, and its admission policy. The event loop runs only in `settle`."""

    feature, tasks = "the test", ("defer", "hold")

    def __init__(self, faults: Faults) -> None:
        super().__init__(faults)
        self.app: Any = _app(faults, "worker")
        self.app.runs = []
        for name in ("succeed", "fail", "fail, acked early", "reject", "defer", "hold"):
            self.app.task(_task, name=name, bind=True, shared=False, acks_late="early" not in name)
        self.node = Node(self.app, thread.TaskPool, Consumer, 1)
        self.consumer = self.node.consumer
        self.consumer.admission.policies = (self,)
        self.consumer.task_consumer = SimpleNamespace(queue_of=lambda _: QUEUE)
        self.keeper = self.consumer._keeper
        self.connection = self.app.connection_for_read()
        self.channel = self.connection.channel()
        self.held: Any = None
        self.problems: list[str] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[Worker]:
        with self.connection, self.node.activated():
            try:
                yield self
            finally:
                self.keeper._close()
                self.app.producer_pool.connections.resize(self.app.pool.limit, reset=True)
                state.reset_state()
                stops.prepare()

    def ask(self, request: Any) -> Answer | republish.Delay:
        self.held = request
        is_held = request.type == "hold"
        return Answer.HOLD if is_held else republish.Delay(self.consumer.boundary, request, DELAY, "waits")

    def fetch(self) -> Any:
        """Return the last task's message, as the consumer receives it."""
        before = len(self.faults.tap.events)
        raw = self.get(QUEUE, self.channel)
        del self.faults.tap.events[before:]
        return self.channel.message_to_python(raw)

    def start(self, message: Any) -> None:
        """Pass ``message`` to the consumer, and wait until the pool has finished with it."""
        self.consumer.create_task_handler()(message)
        self.node.pool.executor.submit(int).result()

    def settle(self) -> None:
        """Wait for the copies, and until the broker has received the acknowledgements."""
        eventually(lambda: not self.keeper._entries, what="the copies are published", every=0.01)
        for callback in self.node.hub._pop_ready():
            callback()
        self.channel.basic_qos(0, 0, False)

    def run(self, task: str = "", /, **headers: Any) -> None:
        """Handle a new ``task``, or else the last one's next message."""
        if task:
            self.put(QUEUE, task, **headers)
        self.start(self.fetch())
        self.settle()

    def disconnect(self) -> None:
        self.channel.close()
        self.channel = self.connection.channel()

    def fail(self) -> None:
        self.run("fail")

    def defer(self) -> None:
        self.run("defer")

    def defer_unknown(self, **headers: Any) -> None:
        self.app.conf.clusterkit_cluster_file = replace(
            self.app.conf.clusterkit_cluster_file, unknown_task_timeout=10 * DELAY
        )
        with mock.patch.object(deferral, "_LONGEST_DELAY", DELAY):
            self.run("unknown", **OF_NEXT_RELEASE | headers)

    def pause(self) -> None:
        self.run("hold")
        republish.to_queue(self.held, QUEUE, self.problems.append)
        self.settle()


class Commands(Mover):
    """The operations behind `failed retry`, the Tasks page, `queue remove` and `cluster import`."""

    def __init__(self, faults: Faults) -> None:
        super().__init__(faults)
        self.model = faults.cluster.model
        self.file = replace(faults.operator, broker_url=faults.tapped(faults.operator.broker_url))
        cluster_files.write(self.file, self.model.operator_file)

    def retry(self) -> None:
        dead_letters.replay(self.model, Selection((self.put(DEAD_LETTERS, **DEATH),)), report=print)

    def retry_on_the_page(self) -> None:
        self.job(self.put(DEAD_LETTERS, **DEATH), is_retry=True)

    def job(self, *ids: str, is_retry: bool, sent: float | None = None) -> Job:
        """Carry out a job of the Tasks page on the dead letters with ``ids``, and raise its error."""
        app = _app(self.faults, "retry")
        job = Job(is_retry, dict.fromkeys(ids, Kept(sent, is_dead=True)), self.model.state_dir)
        job.run(app, app.conf.clusterkit_cluster_file, lambda _: None)
        if job.error:
            raise job.error
        return job

    def shovel(self, queue: str = QUEUE, delay: int = 0) -> None:
        self.faults.channel.queue_purge(OTHER)
        self.put(OTHER)
        assert shovel.empty(self.model, OTHER, self.model, lambda _: (queue, delay), print) == 1

    def forward(self, number: int = 1) -> Report:
        classic = {"x-queue-type": "classic"}
        self.faults.channel.queue_declare(OLD, durable=True, auto_delete=False, arguments=classic)
        self.faults.channel.queue_purge(OLD)
        for _ in range(number):
            self.put(OLD)
        return OldBroker(self.faults.cluster, self.file.broker_url).run({OLD: QUEUE}, force=True)
