"""A command or page that only reads neither changes nor uses up a message, on a real RabbitMQ."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import amqp
import pytest
from celery import Celery

from clusterkit.ops.queues import dead_letters, sources
from clusterkit.ops.queues.server_url import ServerUrl
from clusterkit.ops.queues.transport import connected
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor.exporter import Broker
from clusterkit.runtime.monitor.flower.jobs import Job
from clusterkit.runtime.monitor.history.queries import Kept
from clusterkit.runtime.monitor.queues.dead_message import DEAD, FAILURES, Selection, Source
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import oldbroker
from tests.support.servers.oldbroker import OldBroker

LIVE = {"has_delays": False}
LIMIT = 3
QUORUM = {"x-queue-type": "quorum", "x-delivery-limit": LIMIT}
CLASSIC = {"x-queue-type": "classic"}
UNTOUCHED = [(str(number), False) for number in range(10)]


@pytest.fixture
def old(live: LiveCluster) -> Iterator[OldBroker]:
    with oldbroker.running(live) as broker:
        yield broker


def fill(old: OldBroker, queue: str, arguments: dict[str, Any]) -> None:
    old.channel.queue_declare(queue, durable=True, auto_delete=False, arguments=arguments)
    for body, _ in UNTOUCHED:
        message = amqp.Message(body, application_headers={"task": "note"}, content_type="application/json")
        old.channel.basic_publish_confirm(message, "", queue)


def contents(channel: Any, queue: str) -> list[tuple[str, bool]]:
    """Empty ``queue``. Return the body of each message, and whether it had been delivered before."""
    found = iter(lambda: channel.basic_get(queue, no_ack=True), None)
    return [(message.body, message.delivery_info["redelivered"]) for message in found]


@pytest.mark.parametrize("arguments", [QUORUM, CLASSIC], ids=["quorum", "classic"])
def test_a_dry_run_delivers_no_message(old: OldBroker, arguments: dict[str, Any]) -> None:
    for queue in ("cpu", "invoices"):
        fill(old, queue, arguments)
    for _ in range(LIMIT + 1):
        with old.opened() as job:
            report = job.survey(dry_run=True)
    assert contents(old.channel, "cpu") == contents(old.channel, "invoices") == UNTOUCHED
    assert (report.waiting, report.missing_queues) == ({"cpu": 10, "invoices": 10}, {"invoices"})
    assert "the messages in cpu were only counted" in report.warnings[0]


@pytest.mark.parametrize("has_api", [True, False])
def test_a_refused_import_delivers_no_message_of_a_quorum_queue(old: OldBroker, has_api: bool) -> None:
    fill(old, "cpu", QUORUM)
    for _ in range(LIMIT + 1):
        with old.opened({"cpu": "cpu"}, has_api=has_api) as job:
            problems = job.survey().problems
    assert contents(old.channel, "cpu") == UNTOUCHED
    assert "an open chord never finishes" in problems[0]


def test_an_import_checks_classic_queues_only_if_nothing_else_prevents_it(old: OldBroker) -> None:
    old.cluster.write_files({"other": None})
    for queue in ("cpu", "io", "invoices"):
        fill(old, queue, CLASSIC)
    with old.opened() as job:
        assert "the cluster lacks queues: invoices" in job.survey().problems[0]
    with old.opened({"cpu": "cpu"}) as job:
        assert job.survey().missing_tasks == {"note"}
    assert contents(old.channel, "io") == contents(old.channel, "invoices") == UNTOUCHED


def test_a_running_import_does_not_read_another_programs_queue(old: OldBroker) -> None:
    fill(old, "invoices", QUORUM)
    report = old.run()
    assert contents(old.channel, "invoices") == UNTOUCHED
    assert report.kept == {"invoices": 10}
    assert "the cluster lacks queues: invoices" in report.problems[0]


def test_a_message_that_no_survey_could_read_stays_if_the_cluster_cannot_run_it(old: OldBroker) -> None:
    old.cluster.write_files({"other": None})
    fill(old, "cpu", QUORUM)
    report = old.run(allow_missing=False)
    assert (report.total, report.kept) == (0, {"cpu": 10})
    assert "the cluster's app lacks tasks: note" in report.problems[-1]
    assert contents(old.channel, "cpu") == UNTOUCHED


def test_an_import_tells_its_own_fetches_from_a_worker(
    old: OldBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "_ACK_TIMEOUT", 0)
    fill(old, "cpu", QUORUM)
    with old.opened() as job:
        source = job._source
        source.queues()
        source.read("cpu", 10)
        assert (source.queues(), source.obstacles()) == ({}, [])
        old.channel.basic_consume("cpu", callback=id)
        assert source.obstacles() == ["an old worker still consumes from cpu"]


def test_an_import_that_keeps_failing_uses_up_no_delivery(live: LiveCluster, old: OldBroker) -> None:
    fill(old, "cpu", QUORUM)
    with connected(live.model) as connection, contextlib.ExitStack() as fault:
        for key in ("cpu", "#.cpu"):
            connection.default_channel.queue_unbind("cpu", "celery", key)
            fault.callback(connection.default_channel.queue_bind, "cpu", "celery", key)
        for _ in range(LIMIT + 1):
            with pytest.raises(BadInputError, match="cannot route"):
                old.run()
        fault.close()
        assert old.run().waiting == {"cpu": 10}
        assert contents(connection.default_channel, "cpu") == UNTOUCHED
    assert not contents(old.channel, "cpu")


def test_a_release_does_not_start_to_read_too_many_failures(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "_QUICKLY_READ", 0)
    with connected(live.model) as connection:
        channel = connection.default_channel
        channel.basic_publish_confirm(amqp.Message("a"), "", FAILURES.queue)
        warning = next(dead_letters.describe_since(live.model, datetime.now(UTC)))
        message = eventually(lambda: channel.basic_get(FAILURES.queue, no_ack=True), what="the message")
    assert "not counted, because the queue has 1 message" in warning
    assert not message.delivery_info["redelivered"]


def lister(live: LiveCluster, source: Source, where: str) -> Callable[[], list[str]]:
    """Return a function that reads ``source``, as `failed list` or a job of the Tasks page does."""
    model, file = live.model, live.file("retry")
    api = live.file("flower").broker_url.replace(f":{model.ports.amqp}/", f":{model.ports.management}/")
    broker = Broker(api.replace("amqp:", "http:"), file.vhost, WAIT_TIMEOUT)
    app = join(configure(Celery(set_as_current=False)), file)

    def listed() -> list[str]:
        if where == "page":
            job = Job(is_retry=False, tasks={"other": Kept(None, source == DEAD)})
            job.run(app, file, broker.query)
            if job.error:
                raise job.error
            return ["a", "b", "c"]  # the test ends by reading the queue
        return [letter.id for _, letter in dead_letters.read(model, Selection(source=source), print)]

    return listed


@pytest.mark.parametrize(("source", "where"), [(FAILURES, "command"), (DEAD, "page")])
def test_listing_failures_uses_none_up_and_is_refused_under_a_delivery_limit(
    live: LiveCluster, source: Source, where: str
) -> None:
    listed, api, queue = lister(live, source, where), live.shared.api, source.queue
    with connected(live.model) as connection:
        channel = connection.default_channel
        for name in "abc":
            channel.basic_publish_confirm(amqp.Message(name, application_headers={"id": name}), "", queue)
        for _ in range(22):  # RabbitMQ's default limit is 20
            assert listed() == ["a", "b", "c"]
            eventually(
                lambda: not channel.queue_declare(queue, passive=True).consumer_count,
                what="the requeue",
                every=0.01,
            )
        other = {"pattern": f"^{queue}$", "priority": 1, "definition": {"max-length": 1_000}}
        api.request("PUT", f"policies/{live.name}/other", other)
        eventually(
            lambda: api.request("GET", f"queues/{live.name}/{queue}").get("policy") == "other",
            what="the policy applies",
            every=0.5,
        )
        with pytest.raises(ClusterkitError, match="would delete each message after 21 reads"):
            listed()
        assert [body for body, _ in contents(channel, queue)] == ["a", "b", "c"]


def test_an_import_gives_a_busy_broker_as_long_to_read_as_a_worker_does(old: OldBroker) -> None:
    with sources.opened(ServerUrl.parse(old.url, "--from"), [], complete=False) as source:
        assert isinstance(source, sources.RabbitSource)
        assert source._connection.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 15_000
