"""Diagnostic rules that check RabbitMQ's limits and permissions."""

import json
import shlex
from datetime import UTC, date, datetime
from typing import Any, Final
lazy from collections.abc import Iterator

from clusterkit.ops.config import advisories, broker_versions
from clusterkit.ops.health import problems, queue_problems
from clusterkit.ops.health.doctor.rules import NEARLY, rule, shared
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY_PREFIX, named
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.catalogue import Finding, Severity, brokers, queues
from clusterkit.runtime.monitor.queue_watch import MESSAGE_OVERHEAD
from clusterkit.runtime.remedies import Manual
lazy from clusterkit.ops.health.facts import ClusterState

#: Warn when free disk space is below this multiple of RabbitMQ's `disk_free_limit`.
_DISK_FACTOR: Final = 2
#: Maximum length of a value in a finding.
_MAX_LENGTH: Final = 80
#: RabbitMQ uses decimal megabytes.
_MB: Final = 10**6
#: Log entries beyond those of a queue's own messages. 50,000 tasks took 188 MB on RabbitMQ 4.2.5.
_LONG_LOG: Final = 50_000
#: The same in bytes, for large messages. A queue truncates its log after about 64 MB, or 4,096 entries.
_LARGE_LOG: Final = 256 * _MB
#: A message's publish, its expiry or requeue, and its acknowledgement.
_ENTRIES_PER_MESSAGE: Final = 3


@rule(Severity.DANGER, "https://www.rabbitmq.com/docs/quorum-queues#availability")
def replicas_down(facts: ClusterState) -> Iterator[Finding]:
    """Report replicas that are down or missing on a running broker. Another failure may stop the queue."""
    yield from shared(facts, brokers.queue_replicas_missing, brokers.queue_replicas_down)


@rule(Severity.WARNING, "https://www.rabbitmq.com/docs/alarms")
def broker_near_limit(facts: ClusterState) -> Iterator[Finding]:
    """Report brokers close to their memory or disk limit. At the limit, RabbitMQ blocks all publishers."""
    for node in facts.brokers:
        if not node.running or node.memory_alarm or node.disk_alarm:
            continue  # `cluster status` reports these.
        if not node.usage:
            continue  # a node that is starting or has just died has no statistics
        used, limit = node.usage["mem_used"], node.usage["mem_limit"]
        if used > NEARLY * limit:
            yield Finding(
                f"broker node {node.name} has used most of its memory",
                seen=f"{used // _MB:,} of {limit // _MB:,} MB",
                remedy=Manual("let the workers drain the queues, or add memory to the host"),
            )
        free, needed = node.usage["disk_free"], node.usage["disk_free_limit"]
        if free < _DISK_FACTOR * needed:
            yield Finding(
                f"the disk of broker node {node.name} is nearly full",
                seen=f"{free // _MB:,} MB free; publishers are blocked below {needed // _MB:,} MB",
                remedy=Manual("free up disk space on the host"),
            )


@rule(Severity.NOTE, "docs/howto/alerts.md#clusterkitdiskfills")
def queue_fills_disk(facts: ClusterState) -> Iterator[Finding]:
    """Report queues that keep finished tasks on disk, behind a long task or an undeliverable message."""
    on_disk = max((host.queue_logs for host in facts.hosts.checked.values()), default=0)
    kept = on_disk - sum(queue.size + MESSAGE_OVERHEAD * queue.messages for queue in facts.queues.values())
    for name, entries in facts.log_lengths.items():
        queue = facts.queues[name]
        surplus = (entries or 0) - _ENTRIES_PER_MESSAGE * queue.messages
        # The broker reports no bytes for each queue, so each that holds back its log is a suspect.
        if surplus > _LONG_LOG or (surplus > 0 and kept > _LARGE_LOG):
            cause, fix = _undeliverable(facts, name) if queue.held else _unacknowledged(facts, name)
            size = f", and {kept // _MB:,} MB of finished tasks in all queues" if kept >= _MB else ""
            yield Finding(
                f"queue {name} keeps everything since its oldest message on the broker's disk",
                seen=f"{entries:,} log entries for {queue.messages:,} messages{size}; {cause}",
                remedy=Manual(fix),
            )


def _undeliverable(facts: ClusterState, queue: str) -> tuple[str, str]:
    """Return why ``queue`` cannot forward a message, and the fix. RabbitMQ does not show that message."""
    cluster = facts.cluster
    deleted = queue_problems.unbound_delay_targets(facts.declared["bindings"])
    if not (deleted and queue.startswith(DELAY_PREFIX)):
        fix = f"look for a full or missing queue with {cluster.command('status')}"
        return "the next queue has not accepted a message", fix
    fixes = {
        cluster.command("up")
        if name in cluster.queues
        else cluster.command("queue remove", name, "--to", cluster.default_queue)
        for name in deleted
    }
    return f"delayed tasks cannot reach the deleted queue {', '.join(deleted)}", "; ".join(sorted(fixes))


def _unacknowledged(facts: ClusterState, queue: str) -> tuple[str, str]:
    """Return a description of the oldest running task of ``queue``, and the fix."""
    running = [
        (facts.now - task["time_start"], task["name"], task["id"], node)
        for node, tasks in facts.workers.get("active", {}).items()
        for task in tasks
        if task["time_start"] and not task.get("acknowledged") and named(task["delivery_info"]) == queue
    ]
    if not running:  # during an alarm, no node can be asked
        fix = f"clear any broker alarm, then find the oldest task with {facts.cluster.command('task list')}"
        return "no worker node has reported a running task of this queue", fix
    seconds, name, task_id, node = max(running)
    return (
        f"its oldest running task is {name}[{task_id}], for {seconds:,.0f} s on {node}",
        "let the task finish, or revoke it; route long tasks to a queue of their own",
    )


@rule(Severity.WARNING, "https://www.rabbitmq.com/docs/maxlength")
def queue_nearly_full(facts: ClusterState) -> Iterator[Finding]:
    """Report queues close to their limit, at which producers get errors or failed tasks are dead-lettered."""
    for state, entry in (
        ("full", queues.failed_tasks_full),
        ("nearly full", queues.failed_tasks_nearly_full),
    ):
        for finding in shared(facts, entry):
            yield Finding(f"the queue of failed tasks is {state}", finding.remedy, seen=finding.what)
    for queue in (queue for queue in facts.queues.values() if queue.name != FAILED):
        limit, ready = queue.settings.get("max-length"), queue.ready
        if not limit or not NEARLY * limit <= ready < limit:  # `cluster status` reports a full queue.
            continue
        if queue_problems.belongs_to_app(facts.cluster, queue):
            continue
        if queue.name == DEAD_LETTERS:
            fix = f"{facts.cluster.command('failed list --dead')}, then retry or drop them"
        elif queue.name in facts.paused:
            fix = facts.cluster.command("queue resume", queue.name)
        else:
            fix = f"add worker processes, or raise `max_length` and run {facts.cluster.command('up')}"
        yield Finding(
            f"queue {queue.name} is nearly full", seen=f"{ready:,} of {limit:,} messages", remedy=Manual(fix)
        )


@rule(Severity.NOTE, "docs/howto/queues.md#pause-a-queue")
def queue_paused(facts: ClusterState) -> Iterator[Finding]:
    """Report paused queues. Their tasks do not run, and a queue that fills up refuses its producers."""
    for queue, pause in facts.paused.items():
        yield Finding(
            f"queue {queue} is paused",
            seen=str(pause),
            remedy=Manual(facts.cluster.command("queue resume", queue)),
        )


@rule(Severity.WARNING, "https://www.rabbitmq.com/docs/access-control")
def foreign_permissions(facts: ClusterState) -> Iterator[Finding]:
    """Report RabbitMQ users (such as `guest`), passwords and permissions that differ from the inventory.

    A user of other virtual hosts is reported only if it is an administrator.
    """
    if not facts.expected_access["users"]:  # all roles share the login of broker_url
        return
    vhost = _vhost(facts)
    actual, wanted = _by_user(facts.access, vhost), _by_user(facts.expected_access, vhost)
    tenants = {permission["user"] for permission in facts.access["permissions"]}
    tenants -= {
        permission["user"] for permission in facts.access["permissions"] if permission["vhost"] == vhost
    }
    up = facts.cluster.command("up")
    for name in sorted(actual.keys() | wanted.keys()):
        have, want = actual.get(name, {}), wanted.get(name, {})
        other = [
            f"{key} {'differs' if key == 'password' else _short(have.get(key))}"
            for key in sorted(have.keys() | want.keys())
            if have.get(key) != want.get(key)
        ]
        if other and want:
            yield Finding(
                f"broker user {name!r} differs from the inventory",
                seen="; ".join(other),
                remedy=Manual(f"{up} restores it"),
            )
        elif other and facts.cluster.own_broker and (name not in tenants or "administrator" in have["tags"]):
            delete = problems.on_host(
                facts.cluster, "brokers", f"rabbitmqctl delete_user {shlex.quote(name)}"
            )
            yield Finding(
                f"broker user {name!r} is not managed by clusterkit",
                seen="; ".join(other),
                remedy=Manual(f"{delete}; add your own applications to `producers` in the inventory"),
            )


@rule(Severity.WARNING, "docs/howto/brokers.md#run-servers-without-known-vulnerabilities")
def exposed_server_vulnerable(facts: ClusterState) -> Iterator[Finding]:
    """Report a RabbitMQ or Valkey with known vulnerabilities that `client_networks` or others can reach."""
    if advisories.exposure(facts.cluster):
        yield from _vulnerable(facts)


@rule(Severity.NOTE, "docs/howto/brokers.md#run-servers-without-known-vulnerabilities")
def server_vulnerable(facts: ClusterState) -> Iterator[Finding]:
    """Report a RabbitMQ or Valkey with known vulnerabilities that no client network can reach."""
    if not advisories.exposure(facts.cluster):
        yield from _vulnerable(facts)


@rule(Severity.NOTE, "docs/howto/brokers.md#run-servers-without-known-vulnerabilities")
def advisories_outdated(facts: ClusterState) -> Iterator[Finding]:
    """Report that clusterkit's table of security advisories is older than 90 days."""
    days = (datetime.fromtimestamp(facts.now, UTC).date() - date.fromisoformat(advisories.DATE)).days
    if days > advisories.MAX_AGE:
        yield Finding(
            "newer vulnerabilities of RabbitMQ and Valkey are not checked",
            seen=f"the advisories are as of {advisories.DATE}, {days} days ago",
            remedy=Manual("upgrade clusterkit, or compare your versions with the vendors' advisories"),
        )


@rule(Severity.NOTE, "https://www.rabbitmq.com/docs/which-erlang")
def erlang_unsupported(facts: ClusterState) -> Iterator[Finding]:
    """Report a broker whose Erlang version RabbitMQ does not support."""
    if not (facts.erlang and facts.cluster.own_broker):
        return
    supported = broker_versions.supported_erlang(facts.version)
    if supported and int(facts.erlang.partition(".")[0]) not in supported:
        yield Finding(
            f"RabbitMQ {facts.version} runs on an Erlang version that it does not support",
            seen=f"Erlang {facts.erlang}; supported: {', '.join(map(str, supported))}",
            remedy=Manual(
                "no fix is available in place, because Erlang comes with RabbitMQ's package;"
                " a new cluster on Debian 13 gets Erlang 27 (docs/howto/migrate.md#move-to-another-cluster)"
            ),
        )


def _vulnerable(facts: ClusterState) -> Iterator[Finding]:
    running = {advisories.RABBITMQ: facts.version, advisories.VALKEY: facts.store.get("valkey_version")}
    own = {advisories.RABBITMQ: facts.cluster.own_broker, advisories.VALKEY: facts.cluster.own_store}
    for package, version in running.items():
        if version:  # Redis reports no Valkey version
            for advisory in advisories.of_version(facts.cluster, package, version, facts.hosts.checked):
                fix = advisory.fix if own[package] else "ask the server's operator whether it has the fixes"
                yield Finding(
                    advisory.what, Manual(fix), seen=f"{advisory.seen}; advisories as of {advisories.DATE}"
                )


def _short(value: Any) -> str:
    text = json.dumps(value)
    return text if len(text) <= _MAX_LENGTH else f"{text[:_MAX_LENGTH]}..."


def _vhost(facts: ClusterState) -> str:
    return str(facts.expected_access["permissions"][0]["vhost"])


def _by_user(access: dict[str, list[dict[str, Any]]], vhost: str) -> dict[str, dict[str, Any]]:
    """Return each user's tags, password hash and permissions in ``vhost`` (keys such as `configure /`)."""
    by_user: dict[str, dict[str, Any]] = {
        user["name"]: {"tags": sorted(user["tags"]), "password": user["password_hash"]}
        for user in access["users"]
    }
    for permission in (*access["permissions"], *access["topic_permissions"]):
        if permission["vhost"] != vhost:
            continue
        place = permission.get("exchange") or vhost
        may = {
            f"{key} {place}": permission[key] for key in ("configure", "write", "read") if key in permission
        }
        by_user.setdefault(permission["user"], {}).update(may)
    return by_user
