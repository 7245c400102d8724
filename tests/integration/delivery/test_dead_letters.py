"""`failed --dead` and `queue` on a real broker: listing, replaying, dumping and loading without loss."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.config.topology import DELAY_BITS, DELAY_ENTRY, EXCHANGE
from clusterkit.ops.queues import transport
from clusterkit.ops.remote.session import operator_app
from clusterkit.ops.state import audit
from clusterkit.runtime.contract.headers import DEATHS, ORIGIN
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor import timetable
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

#: Enough dead-lettered messages that a listing can be interrupted.
MANY = 1_500


def clusterkit(cluster: LocalCluster, *arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
    """Run `clusterkit` on the cluster; fail with its output unless it exits with ``code``."""
    done = subprocess.run(
        [BIN / "clusterkit", *arguments, "--cluster", cluster.directory],
        cwd=ROOT,
        env=forkserver.environment(ENVIRONMENT),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )
    if done.returncode != code:
        pytest.fail(f"{arguments} exited with {done.returncode}\n{done.stdout}\n{done.stderr}")
    return done


def listed(cluster: LocalCluster, *arguments: str) -> list[dict[str, Any]]:
    done = clusterkit(cluster, "failed", "list", "--dead", "--limit", "0", "--json", *arguments)
    dead_letters: list[dict[str, Any]] = json.loads(done.stdout)["failed"]
    return dead_letters[::-1]  # in the order of the queue


def wait_for_dead_letter(cluster: LocalCluster, name: str) -> dict[str, Any]:
    """Wait for the dead-lettered message with this name, and return it."""

    def find() -> dict[str, Any] | None:
        return next((letter for letter in listed(cluster) if letter["id"] == name), None)

    eventually(lambda: cluster.waiting(DEAD_LETTERS), what="a dead letter", cluster=cluster)  # a cheaper poll
    found: dict[str, Any] = eventually(find, what=f"dead letter {name}", cluster=cluster, every=0.5)
    return found


def put(cluster: LocalCluster, queue: str, *bodies: bytes, **headers: Any) -> None:
    """Publish messages directly to a queue through the default exchange."""
    with transport.connected(cluster.model) as connection:
        publisher = transport.Publisher(connection, cluster.model)
        for body in bodies:
            properties = {
                "content_type": "application/json",
                "content_encoding": "utf-8",
                "delivery_mode": 2,
                "correlation_id": headers.get("id", ""),
            }
            publisher.publish(transport.Message(body, properties, headers), queue)


def waiting(cluster: LocalCluster, queue: str) -> list[transport.Message]:
    """Return the messages in a queue without removing them."""
    with transport.connected(cluster.model) as connection, transport.Reader(connection, queue) as reader:
        return list(reader.messages(reader.ready))


@contextlib.contextmanager
def without_consumer(cluster: LocalCluster, queue: str) -> Iterator[None]:
    """Cancel the queue's consumer for the duration of the block."""
    app = operator_app(cluster.model)
    node = cluster.running_slot(f"worker-{queue}").removeprefix("worker-")
    options: dict[str, Any] = {"destination": [f"{node}@localhost"], "reply": True, "timeout": WAIT_TIMEOUT}
    # Use a new connection: a pooled one may predate a broker restart.
    with app.connection_for_write() as connection:
        app.control.cancel_consumer(queue, connection=connection, **options)
        with connection.channel() as channel:  # the node replies before it cancels the consumer
            eventually(
                lambda: not channel.queue_declare(queue, passive=True).consumer_count, what="nobody consumes"
            )
        try:
            yield
        finally:
            app.control.add_consumer(queue, connection=connection, **options)


@pytest.fixture(autouse=True)
def _empty_dead_letter_queue(cluster: LocalCluster) -> None:
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        channel.queue_purge(DEAD_LETTERS)


BAD: dict[str, tuple[bytes, dict[str, Any], str]] = {
    "a body that is no JSON": (b"{", {"task": "tasks.probes.echo"}, "DecodeError"),
    "no task at all": (b'{"a": 1}', {}, "MalformedTaskError"),
    "no task and no JSON": (b"\xff", {}, "DecodeError"),
    "an unknown task": (b"[[],{},{}]", {"task": "tasks.nobody.knows"}, "NotRegistered"),
    "a task of the old protocol": (
        b'{"task": "tasks.nobody.knows", "id": "old", "args": [], "kwargs": {}}',
        {},
        "NotRegistered",
    ),
    "retries that are no number": (
        b"[[],{},{}]",
        {"task": "tasks.probes.echo", "retries": "many"},
        "MalformedTaskError",
    ),
}


def test_lists_rejected_messages_with_the_workers_reason(cluster: LocalCluster) -> None:
    for body, headers, _ in BAD.values():
        put(cluster, "default", body, **headers, **({"id": str(uuid.uuid4())} if headers else {}))
    eventually(  # the reason is recorded later if the result store is slow
        lambda: [bool(letter["node"]) for letter in listed(cluster)] == [True] * len(BAD),
        what="all are dead, with a reason",
        every=0.5,
    )
    found = listed(cluster)
    assert {letter["node"] for letter in found} == {"default@localhost"}
    assert sorted(letter["kind"] for letter in found) == sorted(kind for *_, kind in BAD.values())
    assert {(letter["queue"], letter["reason"]) for letter in found} == {("default", "rejected")}
    shown = clusterkit(cluster, "failed", "show", "--dead", "old", "--redact")
    assert "MalformedTaskError" not in shown.stdout
    assert "tasks.nobody.knows" in shown.stdout
    assert len(listed(cluster, "--error", "notregistered")) == 2
    assert "Dead letters, not listed here: 6." in clusterkit(cluster, "failed", "list").stdout

    def counted() -> int:
        return cluster.broker().queues()[DEAD_LETTERS].ready

    eventually(lambda: counted() == 6, what="the broker has counted them")
    cluster.healthy()  # the notifier of a new cluster may still be starting
    assert "6 dead letters" in cluster.make("cluster-status").stdout


def test_delayed_unknown_task_is_dead_lettered_from_its_target_queue(
    cluster: LocalCluster, app: Celery
) -> None:
    sent = app.send_task("tasks.nobody.knows", [1], queue="cpu", countdown=1)
    found = wait_for_dead_letter(cluster, sent.id)
    assert (found["queue"], found["times"], found["arguments"]) == ("cpu", 1, "(***)")
    raw = clusterkit(cluster, "failed", "show", "--dead", sent.id, "--raw", "--json").stdout
    assert json.loads(json.loads(raw)["failed"][0]["body"])[0] == [1]
    error = clusterkit(cluster, "failed", "retry", "--dead", sent.id[:8], code=10).stderr
    assert "has no task 'tasks.nobody.knows'" in error
    clusterkit(cluster, "failed", "retry", "--dead", sent.id[:8], "--force")
    assert wait_for_dead_letter(cluster, sent.id)["times"] == 2


def test_expired_task_is_dead_lettered_and_replays_only_with_force(
    cluster: LocalCluster, app: Celery
) -> None:
    with without_consumer(cluster, "io"):
        sent = app.send_task("tasks.probes.echo", ["late"], queue="io", expires=1)
        assert wait_for_dead_letter(cluster, sent.id)["reason"] == "expired"
    clusterkit(cluster, "failed", "retry", "--dead", sent.id, code=10)
    clusterkit(cluster, "failed", "retry", "--dead", sent.id, "--force")
    assert sent.get(timeout=WAIT_TIMEOUT) == "late"
    assert listed(cluster) == []


@pytest.mark.gate
def test_expired_periodic_run_is_discarded_and_leaves_no_dead_letter(cluster: LocalCluster) -> None:
    app = operator_app(cluster.model)
    options = {"queue": "io", "expires": 0.001}
    entry = RedBeatSchedulerEntry("brief", "tasks.probes.echo", 3_600, ["late"], options=options, app=app)
    entry.save()
    try:
        with without_consumer(cluster, "io"):
            task_id = timetable.run(app.backend.client, "brief")
        eventually(
            lambda: app.AsyncResult(task_id).state == "REVOKED", what="it has expired", cluster=cluster
        )
    finally:
        entry.delete()
    assert listed(cluster) == []


@pytest.mark.gate
def test_replay_preserves_body_and_headers(cluster: LocalCluster) -> None:
    death = [{"queue": "io", "reason": "delivery_limit", "count": 1}]
    headers = {"task": "tasks.probes.echo", "id": str(uuid.uuid4()), "mine": {"deep": [1, "two", None]}}
    put(cluster, DEAD_LETTERS, b'[["x"],{},{}]', **headers, **{"x-death": death})
    with without_consumer(cluster, "io"):
        clusterkit(cluster, "failed", "retry", "--dead", "--task", "tasks.probes.echo")
        (message,) = waiting(cluster, "io")
    assert message.body == b'[["x"],{},{}]'
    kept = {key: value for key, value in message.headers.items() if not key.startswith("x-delivery")}
    assert kept == {**headers, DEATHS: 1, ORIGIN: 0}
    assert message.properties["correlation_id"] == headers["id"]


def test_refuses_ambiguous_or_unknown_selections(cluster: LocalCluster) -> None:
    for name in ("twin-1", "twin-2"):
        put(cluster, DEAD_LETTERS, b"{}", task="tasks.probes.echo", id=name)
    assert "twin-1, twin-2" in clusterkit(cluster, "failed", "retry", "--dead", "twin", code=2).stderr
    assert "no dead letter" in clusterkit(cluster, "failed", "show", "--dead", "none", code=2).stderr
    assert "no dead letters selected" in clusterkit(cluster, "failed", "drop", "--dead", code=2).stderr
    missing = clusterkit(cluster, "failed", "retry", "--dead", "twin-1", "--to", "nowhere", code=2)
    assert "no queue 'nowhere'" in missing.stderr
    assert len(listed(cluster)) == 2, "nothing was lost by the refusals"


def test_killed_listing_loses_no_message_and_keeps_the_order(cluster: LocalCluster) -> None:
    put(cluster, DEAD_LETTERS, *(b'[[],{"n":%d},{}]' % number for number in range(MANY)))
    before = [letter["arguments"] for letter in listed(cluster)]
    assert before == [json.dumps({"n": number}) for number in range(MANY)]
    arguments = ("failed", "list", "--dead", "--cluster", str(cluster.directory))
    with transport.connected(cluster.model) as connection:

        def ready() -> int:
            return transport.check_queue(connection, DEAD_LETTERS)

        eventually(lambda: ready() == MANY, what="the first listing's messages are requeued")
        listing = subprocess.Popen([str(BIN / "clusterkit"), *arguments], cwd=ROOT, env=ENVIRONMENT)
        eventually(lambda: ready() < MANY or listing.poll() == 0, what="the listing has started", every=0.01)
    listing.send_signal(signal.SIGKILL)
    listing.wait()
    eventually(lambda: cluster.waiting(DEAD_LETTERS) == MANY, what="the broker has noticed")
    put(cluster, DEAD_LETTERS, b'[[],{"n":"new"},{}]')
    assert [letter["arguments"] for letter in listed(cluster)] == [*before, '{"n": "new"}']


def test_dropped_message_can_be_restored_from_its_file(cluster: LocalCluster) -> None:
    put(cluster, "default", b"{", task="tasks.probes.echo", id="dropped-1")
    before = wait_for_dead_letter(cluster, "dropped-1")
    assert "drop 1 of 1" in clusterkit(cluster, "failed", "drop", "--dead", "dropped-1", code=2).stderr
    done = json.loads(clusterkit(cluster, "failed", "drop", "--dead", "dropped-1", "--yes", "--json").stdout)
    assert listed(cluster) == []
    clusterkit(cluster, "queue", "load", done["file"])
    assert wait_for_dead_letter(cluster, "dropped-1") == before
    commands = [entry.command.split()[:2] for entry in audit.entries(cluster.model, 2)]
    assert commands == [["failed", "drop"], ["queue", "load"]]


def test_dropping_many_messages_leaves_none_behind(cluster: LocalCluster) -> None:
    """With over 32 acknowledgements pending, RabbitMQ loses some if the connection closes soon after."""
    for _ in range(3):
        put(cluster, DEAD_LETTERS, *[b"{}"] * 300)
        clusterkit(cluster, "failed", "drop", "--dead", "--all", "--yes")
        assert cluster.waiting(DEAD_LETTERS) == 0


@pytest.mark.gate
def test_dumps_a_queue_to_a_file_and_loads_it_again(
    cluster: LocalCluster, app: Celery, tmp_path: Path
) -> None:
    file = tmp_path / "io.jsonl"
    with without_consumer(cluster, "io"):
        results = [app.send_task("tasks.probes.echo", [number], queue="io") for number in range(20)]
        cluster.make("queue-dump", "QUEUE=io", f"FILE={file}")
        assert waiting(cluster, "io") == []
        assert file.stat().st_mode & 0o777 == 0o600
        again = clusterkit(cluster, "queue", "dump", "io", str(file), code=2)
        assert "already exists" in again.stderr
        assert (
            "no queue 'nowhere'"
            in clusterkit(cluster, "queue", "load", str(file), "--queue", "nowhere", code=2).stderr
        )
        cluster.make("queue-load", f"FILE={file}")
        assert [message.properties["correlation_id"] for message in waiting(cluster, "io")] == [
            result.id for result in results
        ]
        twice = clusterkit(cluster, "queue", "load", str(file), code=2)
        assert "were already loaded into io" in twice.stderr
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == list(range(20))


@pytest.mark.gate
def test_reports_a_full_dead_letter_queue_and_loses_no_message(
    cluster: LocalCluster,
) -> None:
    broker = cluster.administrator()
    (policy,) = (policy for policy in broker.declared()["policies"] if policy["name"] == DEAD_LETTERS)
    small = {**policy, "definition": {**policy["definition"], "max-length": 1}}
    broker.add_definitions({"policies": [small]})
    try:
        for _ in range(8):
            put(cluster, "default", b"{")
            eventually(lambda: not cluster.waiting("default"), what="it is rejected")

        def is_reported() -> bool:
            output = str(cluster.status()["problems"])
            return f"{DEAD_LETTERS} is full" in output and "cannot leave queue default" in output

        eventually(is_reported, what="the status reports it", cluster=cluster)
    finally:
        broker.add_definitions({"policies": [policy]})
    eventually(lambda: cluster.waiting(DEAD_LETTERS) == 8, what="all have arrived", cluster=cluster)


@contextlib.contextmanager
def deleting_queue(cluster: LocalCluster, queue: str) -> Iterator[None]:
    """Delete a queue on exit, so that a failure does not leave the cluster unhealthy for later tests."""
    try:
        yield
    finally:
        with transport.connected(cluster.model) as connection, connection.channel() as channel:
            channel.queue_delete(queue)  # succeeds even if the queue does not exist


@pytest.mark.gate
def test_removing_a_queue_moves_its_ready_and_delayed_tasks(cluster: LocalCluster, app: Celery) -> None:
    old, soon = "old", f"{'0.' * (DELAY_BITS - 5)}1.0.0.0.0.old"
    names = [str(uuid.uuid4()) for _ in range(80)]  # 32 unroutable messages would block their due queue
    with (
        deleting_queue(cluster, old),
        transport.connected(cluster.model) as connection,
        connection.channel() as channel,
    ):
        channel.queue_declare(old, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
        channel.queue_bind(old, EXCHANGE, f"#.{old}")
        for number, name in enumerate(names):
            message = transport.Message(
                b'[["old"],{},{}]',
                {"content_type": "application/json", "content_encoding": "utf-8", "delivery_mode": 2},
                {"task": "tasks.probes.echo", "id": name},
            )
            place = (DELAY_ENTRY, soon) if number % 2 else ("", old)
            channel.basic_publish_confirm(message.to_publish(), *place, mandatory=True)
        cluster.apply_advice("queue old is not in the inventory any more")
        assert [app.AsyncResult(name).get(timeout=WAIT_TIMEOUT) for name in names] == ["old"] * len(names)
        assert old not in str(cluster.status()["queues"])
        for key in (old, f"#.{old}"):  # otherwise a later backup would include these bindings
            channel.queue_unbind("default", EXCHANGE, key)


def test_refuses_to_remove_a_required_or_unknown_queue(cluster: LocalCluster) -> None:
    for queue, to, message in (
        ("io", "cpu", "is in the inventory"),
        (DEAD_LETTERS, "cpu", "clusterkit needs it"),
        ("old", "cqu", "Did you mean 'cpu'?"),
        ("nowhere", "cpu", "there is no queue 'nowhere'"),
    ):
        assert message in clusterkit(cluster, "queue", "remove", queue, "--to", to, code=2).stderr


#: Runs the CLI, and kills it after the broker confirms message 700 but before the progress is saved.
KILLED = """
import os, signal
from clusterkit.entry.main import main
from clusterkit.ops.queues import dump

class Killed(dump._Progress):
    def keep(self, confirmed):
        if confirmed == 700:
            os.kill(os.getpid(), signal.SIGKILL)
        super().keep(confirmed)

dump._Progress = Killed
main()
"""


@pytest.mark.long
def test_killed_load_resumes_where_it_stopped(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "many.jsonl"
    put(cluster, DEAD_LETTERS, *(b'[[],{"n":%d},{}]' % number for number in range(MANY)))
    clusterkit(cluster, "queue", "dump", DEAD_LETTERS, str(file))
    assert listed(cluster) == []
    command = [str(BIN / "python"), "-c", KILLED, "queue", "load", str(file)]
    command += ["--cluster", str(cluster.directory)]
    killed = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, stderr=subprocess.DEVNULL, check=False)
    assert killed.returncode == -signal.SIGKILL
    done = json.loads(clusterkit(cluster, "queue", "load", str(file), "--json").stdout)
    assert 0 < done["before"] < MANY
    assert done["before"] + done["messages"] == MANY
    loaded = [letter["arguments"] for letter in listed(cluster)]
    assert set(loaded) == {json.dumps({"n": number}) for number in range(MANY)}, "none is lost"
    assert len(loaded) - MANY in (0, 1), "only the one under way may be there twice"
    clusterkit(cluster, "failed", "drop", "--dead", "--all", "--yes")  # later drills would read them all
