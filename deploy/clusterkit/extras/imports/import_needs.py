"""Find out what an imported message and the later steps of its workflow need from the cluster."""

from dataclasses import dataclass, field
from typing import Any, Final
lazy from collections.abc import Collection, Iterator

from kombu.serialization import registry

from clusterkit.ops.queues import waiting
from clusterkit.ops.state.records import releases
from clusterkit.runtime.contract import calls
from clusterkit.runtime.core.config.call_binding import Parameters
from clusterkit.runtime.monitor.queues.dead_message import readable
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.queues.transport import Message

#: The task that polls for the results of a chord's header, with backends that cannot count them.
_UNLOCK: Final = "celery.chord_unlock"


@dataclass
class Lacks:
    """The reasons why messages would become dead letters, or their workflows would stop."""

    missing_tasks: set[str] = field(default_factory=set)
    missing_serializers: set[str] = field(default_factory=set)
    missing_later_queues: set[str] = field(default_factory=set)
    """Queues that the later steps of a chain or chord name."""
    unfit_calls: set[str] = field(default_factory=set)

    def add(self, other: Lacks) -> None:
        """Add the names in ``other``."""
        for kind, found in vars(other).items():
            getattr(self, kind).update(found)

    def lacks(self) -> Iterator[tuple[str, str]]:
        """Yield each kind of reason, and its fix."""
        if self.missing_tasks:
            yield f"the cluster's app lacks tasks: {names(self.missing_tasks)}", "deploy them"
        if self.missing_serializers:
            yield (
                f"the cluster does not accept serializers: {names(self.missing_serializers)}",
                "add them to `serializers` in the inventory",
            )
        if self.missing_later_queues:
            yield (
                f"the cluster lacks queues that later steps name: {names(self.missing_later_queues)}",
                "add them, because --queue renames no later step",
            )
        if self.unfit_calls:
            yield f"calls do not fit their tasks: {names(self.unfit_calls)}", "deploy tasks that accept them"


class Reviewer:
    """Compares messages with the release that is deployed on ``cluster``, which accepts ``serializers``."""

    def __init__(self, cluster: Cluster, serializers: Collection[str]) -> None:
        self._queues, self._tasks = cluster.queues, releases.tasks_of_clients(cluster)
        self._accepted = {"json", *serializers}
        #: The app's own serializers. Only the app knows their content types.
        self._own = self._accepted - registry.name_to_type.keys()
        current = releases.Record.load(cluster).current
        known = current and current.signatures
        self._parameters = {
            name: Parameters.parse(text)
            for name, text in (known["parameters"].items() if known else ())
            if known and name not in known["wrapped"]
        }
        #: The group ids of the chords that wait for a reviewed message.
        self.chords: set[str] = set()
        self._unread: set[str] = set()
        self._assumed: set[str] = set()

    def review(self, message: Message) -> Lacks:
        """Return what the cluster lacks for ``message``."""
        found, payload, task = Lacks(), waiting.decoded(message), message.headers.get("task")
        task = payload.get("task") if task is None and isinstance(payload, dict) else task  # protocol 1
        kind = str(message.properties.get("content_type"))
        serializer = registry.type_to_name.get(kind, kind)
        if self._own and kind not in registry.type_to_name:
            self._assumed.add(kind)
        elif serializer not in self._accepted:
            found.missing_serializers.add(serializer)
        if payload is None:
            self._unread.add(serializer)
        if not isinstance(task, str):
            return found
        own, *later = calls.of_message(task, payload)
        tasks = {step.task for step in (own, *later) if self._tasks and not step.task.startswith("celery.")}
        found.missing_tasks = tasks - self._tasks.keys()
        if parameters := self._parameters.get(task):
            problems = parameters.problems(own.positional, own.keywords)
            found.unfit_calls = {f"{task} {problem.text}" for problem in problems}
        options = [step["options"] for step in calls.steps(payload) if isinstance(step["options"], dict)]
        found.missing_later_queues = _values(options, "queue") - self._queues.keys()
        found.missing_serializers |= _values(options, "serializer") - self._accepted
        self.chords |= _open_chords(task, message.headers, payload)
        return found

    def doubts(self) -> Iterator[str]:
        """Describe what `review` could not check."""
        if self._assumed:
            yield (
                f"there are messages in {names(self._assumed)}, which become dead letters unless that is the"
                f" content type of {names(self._own)}"
            )
        if self._unread:
            yield (
                f"the bodies of the messages in {names(self._unread)} were not decoded: their arguments, and"
                " the later steps of their chains and chords, were not checked"
            )


def _values(options: list[dict[str, Any]], name: str) -> set[str]:
    return {value for option in options if (value := option.get(name)) and isinstance(value, str)}


def _open_chords(task: str, headers: dict[str, Any], payload: Any) -> set[str]:
    match payload:
        case [[str(group), *_], _, _] if task == _UNLOCK:
            return {group}
        case [_, _, dict(embed)]:
            # In a header that is a chain, only the last step belongs to the chord.
            chain = embed["chain"] if isinstance(embed.get("chain"), list) else []
            steps = [step.get("options") for step in chain if isinstance(step, dict)]
            steps.append({"chord": embed.get("chord"), "group_id": headers.get("group")})
            return _values(
                [step for step in steps if isinstance(step, dict) and step.get("chord")], "group_id"
            )
    return set()


def names(found: Collection[str]) -> str:
    """Return the names from an old broker as one printable list."""
    return ", ".join(map(readable, sorted(found)))
