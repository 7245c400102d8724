"""Rules about RabbitMQ: its limits, its policies, and who may do what there."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.doctor.rules import NEARLY, Severity, Symptom, rule
from clusterkit.ops.remote import queue_problems
from clusterkit.runtime._config.x_death import DEAD_LETTERS, NOTICES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.doctor.facts import Facts

#: So many times what has to be free on a disk is little.
_LITTLE: Final = 2
#: Characters of a value that are shown.
_LINE: Final = 80
_DELAYED: Final = "celery_delayed_"
#: Bytes in a megabyte, as RabbitMQ counts its limits.
_MB: Final = 10**6


@rule(Severity.DANGER, "https://www.rabbitmq.com/docs/policies")
def foreign_policy(facts: Facts) -> Iterator[Symptom]:
    """A policy that is not the kit's counts for a queue: dead letters or delayed tasks can be lost with it.

    Of several policies that match a queue only the one of the highest priority counts. An operator policy
    counts besides, and `cluster-up` does not remove it.
    """
    kept = (*facts.cluster.queues, DEAD_LETTERS, NOTICES)
    foreign: dict[tuple[str, str], list[str]] = {}
    for queue in facts.queues:
        name, policy = queue["name"], queue.get("policy")
        is_delay = name.startswith(_DELAYED)
        if name not in kept and not is_delay:
            continue
        if policy and (is_delay or policy != name):
            foreign.setdefault(("policy", policy), []).append(name)
        if operators := queue.get("operator_policy"):
            foreign.setdefault(("operator policy", operators), []).append(name)
    for (kind, policy), names in foreign.items():
        shown = next(queue for queue in facts.queues if queue["name"] == names[0])
        yield Symptom(
            f"the {kind} {policy!r} counts for {_some(names)}, not what the kit says",
            f"{names[0]}: {json.dumps(shown.get('effective_policy_definition', {}))}",
            facts.cluster.make("cluster-up") + " removes it"
            if kind == "policy"
            else facts.on_host("brokers", f"rabbitmqctl clear_operator_policy {policy}"),
        )


def _some(names: list[str]) -> str:
    more = f" and {len(names) - 1} more" if len(names) > 1 else ""
    return f"queue {names[0]}{more}"


@rule(Severity.DANGER, "https://www.rabbitmq.com/docs/quorum-queues#availability")
def replicas_down(facts: Facts) -> Iterator[Symptom]:
    """Quorum queue members are down on a broker that runs: one more failure may stop those queues."""
    for node, queues in facts.members_down.items():
        problem = queue_problems.of_members(facts.cluster, node, queues)
        yield Symptom(problem.what, f"queues affected: {len(queues)}", problem.next_step)


@rule(Severity.WARNING, "https://www.rabbitmq.com/docs/alarms")
def little_room(facts: Facts) -> Iterator[Symptom]:
    """A broker has used most of its memory or disk; at the limit no task can be sent."""
    for node in facts.brokers:
        if not node.get("running") or node.get("mem_alarm") or node.get("disk_free_alarm"):
            continue  # the status tells of these
        if not node.keys() >= {"mem_used", "mem_limit", "disk_free", "disk_free_limit"}:
            continue  # a node that is starting or has just died has no statistics
        used, limit = node["mem_used"], node["mem_limit"]
        if used > NEARLY * limit:
            yield Symptom(
                f"broker node {node['name']} has used most of its memory",
                f"{used // _MB:,} of {limit // _MB:,} MB",
                "let the workers empty the queues, or give the host more memory",
            )
        free, needed = node["disk_free"], node["disk_free_limit"]
        if free < _LITTLE * needed:
            yield Symptom(
                f"the disk of broker node {node['name']} is nearly full",
                f"{free // _MB:,} MB are free, and {needed // _MB:,} MB have to be",
                "free space on the host's disk",
            )


@rule(Severity.WARNING, "https://www.rabbitmq.com/docs/maxlength")
def queue_nearly_full(facts: Facts) -> Iterator[Symptom]:
    """A queue holds most of the messages that it takes; beyond them whoever sends a task gets an error."""
    for queue in facts.queues:
        limit = queue.get("effective_policy_definition", {}).get("max-length")
        ready = queue.get("messages_ready", 0)
        if not limit or not NEARLY * limit <= ready < limit:  # the status tells of a full one
            continue
        if queue["name"] == DEAD_LETTERS:
            fix = f"{facts.cluster.make('dlq-list')}, then dlq-replay or dlq-drop"
        else:
            fix = f"more worker processes, or a higher `max_length` and {facts.cluster.make('cluster-up')}"
        yield Symptom(f"queue {queue['name']} is nearly full", f"{ready:,} of {limit:,} messages", fix)


@rule(Severity.WARNING, "https://www.rabbitmq.com/docs/access-control")
def foreign_rights(facts: Facts) -> Iterator[Symptom]:
    """The broker has users, passwords or permissions that are not the kit's, such as the user guest."""
    found, wanted = _by_user(facts.rights), _by_user(facts.own_rights)
    up = facts.cluster.make("cluster-up")
    for name in sorted(found.keys() | wanted.keys()):
        have, want = found.get(name, {}), wanted.get(name, {})
        other = [
            f"{key} {'is another' if key == 'password' else _short(have.get(key))}"
            for key in sorted(have.keys() | want.keys())
            if have.get(key) != want.get(key)
        ]
        if other and want:
            yield Symptom(
                f"user {name!r} of the broker is not as the inventory says",
                "; ".join(other),
                f"{up} mends it",
            )
        elif other:
            yield Symptom(
                f"user {name!r} of the broker is not the kit's",
                "; ".join(other),
                f"{up} removes it; a program of yours gets a user of its own by `producers:`",
            )


def _short(value: Any) -> str:
    """Return a value without what makes it longer than a line: permissions name all queues."""
    text = json.dumps(value)
    return text if len(text) <= _LINE else f"{text[:_LINE]}..."


def _by_user(rights: dict[str, list[dict[str, Any]]]) -> dict[str, dict[str, Any]]:
    """Return, for each user, tags, password and what it may do where: `configure /`."""
    found: dict[str, dict[str, Any]] = {
        user["name"]: {"tags": sorted(user["tags"]), "password": user["password_hash"]}
        for user in rights["users"]
    }
    for one in (*rights["permissions"], *rights["topic_permissions"]):
        place = one.get("exchange") or one["vhost"]
        may = {f"{key} {place}": one[key] for key in ("configure", "write", "read") if key in one}
        found.setdefault(one["user"], {}).update(may)
    return found
