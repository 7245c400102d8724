"""What `cluster import` reads from a real Valkey that stock Celery has written to."""

from __future__ import annotations

import base64
import json
import uuid
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest
from celery import Celery, chord
from celery.app.task import Context
from kombu import Exchange, Queue

from clusterkit.extras.imports.importing import Import, Report, Request
from clusterkit.ops.config import cluster_files
from clusterkit.ops.operations.recovery.store_migration import Copier
from clusterkit.ops.queues.server_url import ServerUrl
from clusterkit.ops.queues.sources import RedisSource
from clusterkit.ops.state.records import releases
from clusterkit.runtime.contract import custom_properties
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from tests.support.servers.resultstore import ADDRESSES, PASSWORD, Store, running
from tests.unit.ops.config.test_cluster_files import SECRETS
from tests.unit.ops.conftest import Inventory

RESULT = "celery-task-meta-"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as store:
        yield store


@pytest.fixture
def old(server: Store) -> Iterator[Any]:
    with server.admin(ADDRESSES[0], decode_responses=False) as client:
        client.flushall()
        yield client


@pytest.fixture
def new(server: Store, old: Any) -> Any:
    return server.admin(ADDRESSES[0], db=1, decode_responses=False)


def address(server: Store, database: int = 0) -> str:
    return f"redis://operator:{PASSWORD}@{ADDRESSES[0]}:{server.port}/{database}"


def stock(server: Store, **options: Any) -> Celery:
    return Celery(broker=address(server), set_as_current=False, broker_transport_options=options)


def source_of(server: Store, query: str = "") -> RedisSource:
    url = ServerUrl.parse(f"{address(server)}?{query}", "--from")
    return RedisSource(url.redis(), url, ["celery"])


def take(source: RedisSource, queue: str, limit: int = 100) -> list[Any]:
    source.queues(everywhere=True)
    found = source.read(queue, limit)
    for message in found:
        if message.message:
            message.remove()
    return [message.message for message in found]


@pytest.mark.parametrize(
    ("options", "query"),
    [
        ({}, ""),
        ({"global_keyprefix": "a[1]*"}, "global_keyprefix=a[1]*"),
        ({"sep": ":", "priority_steps": list(range(10))}, "sep=:"),
    ],
)
def test_reads_the_most_urgent_task_first_and_reverses_its_priority(
    server: Store, old: Any, options: dict[str, Any], query: str
) -> None:
    with stock(server, **options) as app:
        for name, priority in (("lazy", 9), ("first", None), ("middle", 3), ("second", 0)):
            app.send_task(name, priority=priority, queue="mail")
    source = source_of(server, query)
    assert (source.queues(), source.mistakes(), source.obstacles()) == ({"mail": 4}, [], [])
    taken = take(source, "mail", 1) + take(source, "mail")
    found = [(message.headers["task"], message.properties["priority"]) for message in taken]
    assert found == [("first", 9), ("second", 9), ("middle", 6), ("lazy", 0)]
    assert [message.headers["clusterkit-priority"] for message in taken] == [0, 0, 3, 9]
    assert source_of(server, query).queues() == {}


@pytest.mark.parametrize(
    ("options", "query", "advice"),
    [
        ({"global_keyprefix": "shop:"}, "", "append ?global_keyprefix=shop: to"),
        ({}, "global_keyprefix=shop:", "remove the prefix from"),
        ({"sep": ":"}, "", "append ?sep=: to"),
        ({"sep": "&&"}, "", "append ?sep=%26%26 to"),
        ({}, "sep=:", "remove ?sep= from"),
    ],
)
def test_names_only_the_transport_option_that_the_url_lacks(  # noqa: PLR0913, PLR0917
    inventory: Inventory, server: Store, old: Any, options: dict[str, str], query: str, advice: str
) -> None:
    with stock(server, priority_steps=list(range(10)), **options) as app:
        for priority in range(10):
            app.send_task("add", queue="big__files", priority=priority)
    (problem,) = job(inventory, server, query=query, force="sep" in options).survey(dry_run=True).problems
    assert problem.endswith(f"{advice} the URL")


def test_a_binding_from_before_a_change_of_the_separator_misleads_nobody(server: Store, old: Any) -> None:
    for options in ({}, {"sep": ":"}):
        with stock(server, **options) as app:
            app.send_task("add", priority=3 * len(options))
    for query, expected in (("", 1), ("sep=:", 0)):
        source = source_of(server, query)
        source.queues()
        assert len(source.mistakes()) == expected


def test_reading_changes_nothing_and_ignores_other_lists(server: Store, old: Any) -> None:
    with stock(server) as app:
        for queue in ("celery", f"{uuid.uuid4()}.reply.celery.pidbox", "celeryev.1", str(uuid.uuid4())):
            app.send_task("add", queue=queue)
    old.rpush("cache", '{"body": 1}')
    before, source = {key: old.dump(key) for key in old.scan_iter()}, source_of(server)
    assert (source.queues(), len(source.read("celery", 9)), source.queues()) == ({"celery": 1}, 1, {})
    assert {key: old.dump(key) for key in old.scan_iter()} == before
    source.rewind()
    assert source.queues() == {"celery": 1}


def test_undecodable_messages_stay_and_block_nothing(server: Store, old: Any) -> None:
    old.lpush("celery", "text", "text", '{"properties": {"reply_to": 1}, "body": ""}')
    old.hset("unacked", "tag", "[]")
    with stock(server) as app:
        app.send_task("add")
    source = source_of(server)
    assert take(source, "celery", 3) + take(source, "unacked") == [None] * 4
    assert [message.headers["task"] for message in take(source, "celery", 3)] == ["add"]
    assert (source.queues(), old.llen("celery"), old.hlen("unacked")) == ({}, 3, 1)


def test_passes_the_body_on_unread_with_the_custom_options(server: Store, old: Any) -> None:
    task_id = uuid.uuid4()
    with stock(server) as app:
        app.send_task("add", [b"\xff"], serializer="pickle", compression="gzip", task_id=task_id, user="ann")
    stored = json.loads(old.lindex("celery", 0))
    (message,) = take(source_of(server), "celery")
    assert message.body == base64.b64decode(stored["body"])
    assert message.properties["content_type"] == "application/x-python-serialize"
    assert message.headers["compression"] == "application/x-gzip"
    assert message.headers["id"] == message.properties["correlation_id"] == str(task_id)
    assert json.loads(message.headers[custom_properties.HEADER]) == {"user": "ann"}
    assert not message.encoding_error()


@pytest.mark.parametrize(
    ("queue", "key"),
    [
        (Queue("videos"), None),
        (Queue("videos", Exchange("media"), "video"), "video"),
        (Queue("videos", Exchange("media", "topic"), "video.#"), "video.hd"),
    ],
    ids=["no exchange", "direct", "topic"],
)
def test_finds_the_queue_of_an_unacknowledged_message(
    server: Store, old: Any, queue: Queue, key: Any
) -> None:
    with stock(server) as app, app.connection_for_read() as connection:
        route = {"queue": queue, "exchange": queue.exchange.name or None, "routing_key": key}
        app.send_task("convert", connection=connection, **route)
        assert queue(connection.default_channel).get()
        source = source_of(server)
        assert source.queues() == {"videos": 1}
        assert [message.headers["task"] for message in take(source, "videos")] == ["convert"]
        assert not old.exists("unacked", "unacked_index")


def job(  # noqa: PLR0913
    inventory: Inventory,
    server: Store,
    results: int | None = 0,
    *,
    query: str = "",
    serializers: tuple[str, ...] = (),
    queues: dict[str, str] | None = None,
    **options: bool,
) -> Import:
    """Return an import from database 0. ``results`` is the old backend's database."""
    backend = None if results is None else ServerUrl.parse(address(server, results), "")
    request = Request(ServerUrl.parse(address(server), ""), backend, queues or {}, not backend, **options)
    cluster = inventory.load()
    file = replace(cluster_files.cluster_file(cluster, SECRETS, "operator"), serializers=serializers)
    return Import(cluster, file, request, source_of(server, query), server.admin(ADDRESSES[0]))


def survey(inventory: Inventory, server: Store, results: int, queues: dict[str, str]) -> Report:
    return job(inventory, server, results, queues=queues, allow_missing=True, force=True).survey()


@pytest.mark.parametrize(
    ("accepted", "sent", "problem", "warning"),
    [
        (("pickle",), "yaml", "does not accept serializers: yaml", ""),
        (("own",), "pickle", "does not accept serializers: pickle", ""),
        (("pickle",), "pickle", "", "the bodies of the messages in pickle were not decoded"),
        (("own",), "raw", "", "unless that is the content type of own"),
    ],
)
def test_a_dry_run_compares_the_messages_with_the_clusters_serializers(  # noqa: PLR0913, PLR0917
    inventory: Inventory, server: Store, old: Any, accepted: Any, sent: str, problem: str, warning: str
) -> None:
    with stock(server) as app, app.producer_or_acquire() as producer:
        body = "text" if sent == "raw" else [[], {}, {}]
        producer.publish(body, "cpu", serializer=sent, headers={"task": "add"}, declare=[Queue("cpu", "cpu")])
    report = job(inventory, server, serializers=accepted).survey(dry_run=True)
    assert [problem in actual for actual in report.problems] == [True] * bool(problem)
    assert warning in " ".join(report.warnings)


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_dry_run_checks_the_arguments_and_the_later_steps(
    inventory: Inventory, server: Store, old: Any, protocol: int
) -> None:
    cluster, tasks = inventory.load(), dict.fromkeys(("add", "step"))
    cluster.state_dir.mkdir(parents=True, exist_ok=True)
    cluster_files.write_here(cluster, SECRETS, tasks)
    known: Any = {"parameters": {"add": "(a, b)"}, "wrapped": [], "schedule": {}}
    record = releases.Record(cluster.state_dir / releases.FILE, [])
    record.start(replace(releases.new_entry("1", "up", ".", tasks), signatures=known))
    record.complete()
    with stock(server) as app:
        app.conf.update(task_protocol=protocol, task_compression="gzip")
        app.send_task("add", [1, 2], queue="cpu", link=app.signature("step", queue="io"))
        assert job(inventory, server).survey(dry_run=True).problems == []
        later = app.signature("step", queue="mail") | app.signature("step", serializer="yaml")
        app.send_task("add", [1], queue="cpu", link=later, link_error=app.signature("gone"))
    report = job(inventory, server).survey(dry_run=True)
    assert (report.missing_tasks, report.unfit_calls) == ({"gone"}, {"add requires b"})
    assert (report.missing_later_queues, report.missing_serializers) == ({"mail"}, {"yaml"})
    assert len(report.problems) == 4
    assert job(inventory, server, allow_missing=True).survey(dry_run=True).problems == []


def start_chord(server: Store, *, chained: bool = False, **settings: str) -> Celery:
    """Send a chord with two header tasks, whose backend is database 1."""
    app = stock(server)
    app.conf.update(result_backend=address(server, 1), task_default_queue="cpu", **settings)
    app.backend.remove_pending_result = id  # the results outlive the server
    header = [app.signature("a") | app.signature("b") if chained else app.signature("b") for _ in range(2)]
    chord(header, app.signature("body"), app=app).apply_async()
    return app


@pytest.mark.parametrize("chained", [False, True])
def test_refuses_a_chord_whose_counter_would_stay_behind(
    inventory: Inventory, server: Store, old: Any, chained: bool
) -> None:
    start_chord(server, chained=chained).close()
    old.set(f"{RESULT}another", meta("SUCCESS"))
    assert job(inventory, server, 1).survey(dry_run=True).problems == []
    for results in (0, None):
        (problem,) = job(inventory, server, results).survey(dry_run=True).problems
        assert "for 1 chord whose tasks are waiting" in problem
    assert job(inventory, server, 0, allow_missing=True).survey(dry_run=True).problems == []


def test_refuses_a_chord_of_a_backend_that_polls(inventory: Inventory, server: Store, old: Any) -> None:
    with stock(server) as app:
        app.send_task("celery.chord_unlock", ["g", app.signature("body")], queue="cpu")
    assert "an open chord never finishes" in job(inventory, server).survey(dry_run=True).problems[0]


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [({"result_serializer": "pickle"}, True), ({"result_compression": "bzip2"}, False)],
)
def test_refuses_a_half_finished_chord_only_if_its_results_cannot_be_copied(  # noqa: PLR0913, PLR0917
    inventory: Inventory, server: Store, old: Any, new: Any, settings: dict[str, Any], is_refused: bool
) -> None:
    with start_chord(server, **settings) as app:
        assert job(inventory, server, 1).survey(dry_run=True).problems == [], "it has no result yet"
        group = json.loads(old.rpop("cpu"))["headers"]["group"]
        app.backend.on_chord_part_return(Context(id="b", group=group, group_index=0), "SUCCESS", 1)
    problems = job(inventory, server, 1, allow_missing=True).survey(dry_run=True).problems
    assert [problem.endswith(f"Group ids: {group}") for problem in problems] == [True] * is_refused
    Copier(ServerUrl.parse(address(server, 1), ""), old, replicas=0).copy()
    assert old.zcard(f"celery-taskset-meta-{group}.j") == (not is_refused)


def test_refuses_a_chord_if_the_named_backend_is_empty(inventory: Inventory, server: Store, old: Any) -> None:
    with stock(server) as app:
        app.send_task("part", queue="cpu", group_id="g")
    Celery(backend=address(server, 1), set_as_current=False).backend.set_chord_size("g", 1)
    assert survey(inventory, server, 1, {}).problems == []
    (problem,) = survey(inventory, server, 2, {}).problems
    assert f"found no results in redis://{ADDRESSES[0]}:{server.port}/2" in problem


def test_names_the_queues_that_are_not_selected(inventory: Inventory, server: Store, old: Any) -> None:
    with stock(server) as app:
        for queue in ("celery", "mail", "mail"):
            app.send_task("add", queue=queue)
    report = survey(inventory, server, 0, {"celery": "default"})
    assert (report.waiting, report.problems) == ({"celery": 1}, [])
    assert "2 messages stay in the old queue mail: no --queue option names it" in report.warnings


def copier_of(server: Store, new: Any) -> Copier:
    return Copier(ServerUrl.parse(address(server), "--results"), new, replicas=0)


def meta(state: str) -> bytes:
    return json.dumps({"status": state}).encode()


def test_copies_results_with_their_ttl_and_never_hides_a_newer_one(server: Store, old: Any, new: Any) -> None:
    old.set(f"{RESULT}done", meta("SUCCESS"), ex=3_600)
    states = {"both": "FAILURE", "ending": "STARTED", "custom": "HALF", "forgotten": "SUCCESS"}
    old.mset({RESULT + name: meta(state) for name, state in states.items()} | {f"{RESULT}pickle": b"\x80"})
    new.set(f"{RESULT}both", meta("STARTED"))
    copier = copier_of(server, new)
    copier.copy()
    old.set(f"{RESULT}ending", meta("SUCCESS"))
    new.delete(f"{RESULT}forgotten")
    copier.copy(everything=True)
    expected = {"done": "SUCCESS", "both": "STARTED", "ending": "SUCCESS", "custom": "HALF"}
    assert {key.decode(): new.get(key) for key in new.scan_iter()} == {
        RESULT + name: meta(state) for name, state in expected.items()
    }
    assert 0 < new.ttl(f"{RESULT}done") <= 3_600
    assert old.dbsize() == 6
    assert "1 results or chords are not JSON" in next(copier.problems())


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("last", ["cluster", "old worker"])
def test_merges_a_chord_that_runs_on_both_sides_or_reports_it(
    server: Store, old: Any, new: Any, ordered: bool, last: str
) -> None:
    apps = [Celery(broker="memory://", backend=address(server, db), set_as_current=False) for db in (0, 1)]
    queue = str(uuid.uuid4())
    for app in apps:
        app.conf.result_backend_transport_options = {"result_chord_ordered": ordered}

    def finish(side: int, index: int) -> None:
        body = apps[side].signature("body", queue=queue, ignore_result=True)
        request = Context(id=f"part{index}", group="g", group_index=index, chord=body)
        apps[side].backend.on_chord_part_return(request, "SUCCESS", index)

    apps[0].backend.set_chord_size("g", 4)
    finish(0, 0)
    copier_of(server, new).copy()
    finish(1, 1)
    copier = copier_of(server, new)  # after a kill
    copier.copy()
    if last == "old worker":
        finish(1, 2)
    finish(0, 3)
    copier.copy(groups_only=True)
    if last == "cluster":
        finish(1, 2)
    copier.copy(everything=True)
    with apps[1].connection_for_read() as connection, closing(connection.SimpleQueue(queue)) as bodies:
        sent = [sorted(bodies.get_nowait().payload[0][0]) for _ in range(bodies.qsize())]
    problems = ["its body was not sent" in problem for problem in copier.problems()]
    assert (sent, problems) == (([[0, 1, 2, 3]], []) if last == "cluster" else ([], [True]))


@pytest.mark.parametrize(
    "text",
    [
        "redis://:sesame/1@old",
        "redis://:1?sesame@old",
        "redis://:sesame#@old",
        "redis://:a;sesame@old",
        "redis://old/sesame",
        "redis://old?sesame=1",
        "sesame://old",
        "sesame",
        "sentinel://:sesame@old",
    ],
)
def test_an_invalid_url_is_not_quoted(text: str) -> None:
    with pytest.raises(BadInputError) as caught:
        ServerUrl.parse(text, "--from")
    assert "sesame" not in f"{caught.value} {caught.value.next_step}"
    assert caught.value.__context__ is None


@pytest.mark.parametrize("scheme", ["redis", "sentinel"])
def test_a_refused_login_is_reported_without_the_password(server: Store, scheme: str) -> None:
    query = "master_name=a&sentinel_password=sesame" if scheme == "sentinel" else ""
    url = ServerUrl.parse(f"{scheme}://operator:sesame@{ADDRESSES[0]}:{server.port}?{query}", "--from")
    with pytest.raises(ClusterUnreachableError, match=f"{server.port}/0 failed") as caught, url.errors():
        url.redis().ping()
    assert "sesame" not in f"{caught.value} {url!r}"
