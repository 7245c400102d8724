"""Parse dead letters and the stored messages of failed tasks, and select and count them."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final, Self

from clusterkit.runtime.contract import x_death
from clusterkit.runtime.contract.attempts import links_of
from clusterkit.runtime.contract.failure_record import FAILED, Failure
from clusterkit.runtime.contract.headers import RELEASE, UNREADABLE, extended
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor.queues.shown_message import ARGUMENT_HEADERS, Shown
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from clusterkit.runtime.core.store.rejections import Rejection
    from clusterkit.runtime.monitor.queues.messages import Message

#: The length of the fingerprint prefix that names a message without a task id.
_NAME_LENGTH: Final = 12
HIDDEN: Final = "(hidden)"
_BODY_PARTS: Final = 3
#: Characters shown of the arguments of a message without `argsrepr`; Celery's `argsrepr_maxsize`.
_LONGEST_ARGUMENTS: Final = 1_024
#: The deepest nesting of a header or a displayed field. A few hundred levels exceed Python's recursion limit.
_MAX_DEPTH: Final = 100
_TOO_DEEP: Final = "(nested too deeply)"
_UNITS: Final = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}


@dataclass(frozen=True)
class Source:
    """A queue to read failures from: the dead-letter queue or the queue of failed tasks.

    ``noun`` is what command output calls one of its messages, such as "dead letter".
    """

    queue: str
    noun: str

    def command(self, verb: str) -> str:
        """Return the subcommand that applies ``verb`` to these messages, such as "failed list --dead"."""
        return f"failed {verb} --dead" if self == DEAD else f"failed {verb}"


DEAD: Final = Source(x_death.DEAD_LETTERS, "dead letter")
FAILURES: Final = Source(FAILED, "failed task")


class Reason(StrEnum):
    """The reason why the broker dead-lettered a message. The values are the command-line choices."""

    REJECTED = "rejected"
    DELIVERY_LIMIT = "delivery-limit"
    EXPIRED = "expired"
    FULL = "full"
    UNKNOWN = "unknown"

    @property
    def description(self) -> str:
        """A short phrase that tells the user why the message was dead-lettered, such as "queue full"."""
        return {
            Reason.REJECTED: "rejected by the worker",
            Reason.DELIVERY_LIMIT: "delivery limit reached",
            Reason.EXPIRED: "expired",
            Reason.FULL: "queue full",
            Reason.UNKNOWN: "unknown",
        }[self]


#: RabbitMQ's names for the reasons, in the x-death header.
_X_DEATH_REASONS: Final = {
    "rejected": Reason.REJECTED,
    "delivery_limit": Reason.DELIVERY_LIMIT,
    "expired": Reason.EXPIRED,
    "maxlen": Reason.FULL,
}


@dataclass(frozen=True)
class DeadLetter:
    """A parsed dead letter or failed task. Fields that the message lacks are empty."""

    message: Message
    name: str
    """The task id, or else a short hash of the content."""
    fingerprint: str
    task: str
    id: str
    queue: str
    """The queue that the message was dead-lettered from."""
    reason: Reason
    died: datetime | None
    times: int
    """The number of times that the message was dead-lettered, including before replays."""
    arguments: str
    """The `argsrepr` and `kwargsrepr` headers as one text, or the body's arguments if both are missing."""
    expires: datetime | None
    worker: Rejection | None = None
    """The record of the worker that rejected the message, if the result store still has it."""
    failure: Failure | None = None
    """The worker's record of a failed task; None for a dead letter."""
    secrets: masker.Secrets = field(default=masker.NO_SECRETS, repr=False)
    """The values that `error` and `traceback` mask."""
    recorded: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The parameters of the releases' tasks, by task name."""

    @classmethod
    def of(cls, message: Message, recorded: Mapping[str, str] | None = None) -> Self:
        """Parse a message, even a malformed one, from the dead-letter queue or the failed-task queue."""
        # Every command imports this module for its options, and importing Celery is slow.
        from clusterkit.runtime.core.store import rejections  # noqa: PLC0415

        message = _without_deep_headers(message)
        decoded = rejections.as_received(message)
        payload = _payload(decoded.body)
        old = payload if isinstance(payload, dict) and "task" in payload else {}  # message protocol 1
        headers = message.headers
        fingerprint = rejections.fingerprint(decoded)
        failure = Failure.of(headers)
        death = {"queue": failure.queue, "time": failure.time} if failure else x_death.last_death(headers)
        task_id = _text(headers.get("id", old.get("id")))
        shown = Shown(headers, payload, recorded or {})
        return cls(
            message=message,
            name=task_id if task_id and task_id.isprintable() else fingerprint[:_NAME_LENGTH],
            fingerprint=fingerprint,
            task=_text(headers.get("task", old.get("task"))),
            id=task_id,
            queue=_text(death.get("queue")),
            reason=_X_DEATH_REASONS.get(_text(death.get("reason")), Reason.UNKNOWN),
            died=_datetime(death.get("time")),
            times=x_death.times(headers),
            arguments=_shown_arguments(shown, headers, payload, decoded.body),
            expires=_datetime(headers.get("expires", old.get("expires"))),
            failure=failure,
            secrets=shown.recognized if failure else shown.secrets,  # a task that ran has had its names
            recorded=recorded or {},
        )

    @property
    def release(self) -> str:
        """The id of the release that ran a failed task. A dead letter has none."""
        return self.failure.release if self.failure else ""

    @property
    def kind(self) -> str:
        """The exception's class name. If no exception was recorded, the broker's dead-letter reason."""
        record = self.failure or self.worker
        return record.kind if record else self.reason.description

    @property
    def error(self) -> str:
        """The task's error text, or why its message was dead-lettered. May contain task arguments."""
        if self.failure:
            return masker.masked(self.failure.error, self.secrets)
        if self.worker is None:
            return self.reason.description
        detail = f": {masker.masked(self.worker.detail, self.secrets)}" if self.worker.detail else ""
        return f"{self.reason.description} {self.worker.node}: {self.worker.kind}{detail}"

    @property
    def traceback(self) -> str:
        """The traceback of a failed task. A dead letter has none."""
        return masker.masked(self.failure.traceback, self.secrets) if self.failure else ""

    @property
    def node(self) -> str:
        """The worker node that ran or rejected the message, if known."""
        record = self.failure or self.worker
        return record.node if record else ""

    @property
    def has_expired(self) -> bool:
        """Whether a worker would discard the task instead of running it."""
        return self.expires is not None and self.expires < datetime.now(UTC)

    @property
    def followers(self) -> list[str]:
        """The ids of the tasks that come after this task in its Celery chain."""
        return list(_followers(_field(self._workflow(), "chain")))

    @property
    def chord(self) -> str:
        """The id of the callback of the chord that this task, or its chain, is a member of; else ""."""
        workflow = self._workflow()
        chain = _field(workflow, "chain")
        later = [_field(link, "options") for link in chain] if isinstance(chain, list) else []
        return next(_followers([_field(step, "chord") for step in (workflow, *later)]), "")

    @property
    def chord_group(self) -> str:
        """The group id of the header of that `chord`, or ""."""
        workflow = self._workflow()
        links = links_of(self.message.headers, workflow if isinstance(workflow, dict) else None)
        return next((link.id for link in links if link.kind == "chord" and link.position is not None), "")

    def _workflow(self) -> Any:
        from clusterkit.runtime.core.store import rejections  # noqa: PLC0415 - imports Celery

        payload = _payload(rejections.as_received(self.message).body)
        return payload[-1] if isinstance(payload, list) and len(payload) == _BODY_PARTS else payload

    def to_json(self, *, redact: bool, whole: bool = False, raw: bool = False) -> dict[str, Any]:
        """Return a JSON-serializable dict. ``whole`` adds the traceback, or a dead letter's masked message.

        ``raw`` adds the unmasked message. ``redact`` hides every field that can contain message data.
        """
        data: dict[str, Any] = {
            "id": self.name,
            "time": self.died.isoformat() if self.died else "",
            "queue": self.queue,
            "task": self.task,
            "node": self.node,
            "release": self.release,
            "kind": self.kind,
            "error": self.error,
            "arguments": self.arguments,
        }
        if not self.failure:
            expires = self.expires.isoformat() if self.expires else ""
            data |= {"reason": self.reason.value, "times": self.times, "expires": expires}
        if whole:
            retries = _json_value(self.message.headers.get("retries"))
            data |= {"retries": retries or 0, "traceback": self.traceback}
            if raw or not self.failure:
                headers, body = self._raw() if raw and not redact else self._masked()
                data |= {
                    "properties": _json_value(self.message.properties),
                    "headers": _hidden(headers, ARGUMENT_HEADERS) if redact else headers,
                    "body": str(body),
                }
        return _hidden(data, ("error", "arguments", "traceback", "body")) if redact else data

    def _raw(self) -> tuple[dict[str, Any], str]:
        return _json_value(self.message.headers), readable(self.message.body)

    def _masked(self) -> tuple[dict[str, Any], str]:
        from clusterkit.runtime.core.store import rejections  # noqa: PLC0415 - imports Celery

        headers, body = self.message.headers, rejections.as_received(self.message).body
        payload = _payload(body)
        shown = Shown(headers, payload, self.recorded)
        texts = {name: text for name, text in zip(ARGUMENT_HEADERS, shown.texts(), strict=True) if text}
        masked = _unmaskable(payload, body) or _as_json(shown.payload())
        return shown.value(_json_value(headers)) | texts, masked


def _hidden(fields: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    return fields | {name: HIDDEN for name in names if fields.get(name)}


def _followers(chain: Any) -> Iterator[str]:
    """Yield the ids of the signatures in ``chain``, and then those in its groups, chords and chains."""
    signatures = list(chain) if isinstance(chain, list) else []
    for signature in signatures:  # nested signatures are appended during the loop
        if isinstance(task_id := _field(_field(signature, "options"), "task_id"), str):
            yield _text(task_id)
        if _field(signature, "subtask_type"):
            for name in ("body", "header", "tasks"):
                nested = _field(_field(signature, "kwargs"), name)
                signatures += nested if isinstance(nested, list) else [nested]


def _field(table: Any, name: str) -> Any:
    return table.get(name) if isinstance(table, dict) else None


def _is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(_MAX_DEPTH):
        nested = [
            step.values() if isinstance(step, dict) else step for step in level if type(step) in {dict, list}
        ]
        if not nested:
            return False
        level = [item for items in nested for item in items]
    return True


def _without_deep_headers(message: Message) -> Message:
    """Return ``message`` without the headers that are nested too deeply to display, save or publish."""
    if not _is_too_deep(message.headers):
        return message
    kept = {name: value for name, value in message.headers.items() if not _is_too_deep([value])}
    return replace(message, headers=extended(kept, {UNREADABLE: f"a header has over {_MAX_DEPTH} levels"}))


def _payload(body: Any) -> Any:
    try:
        return json.loads(body)
    except (ValueError, TypeError, RecursionError):
        return None


def _shown_arguments(shown: Shown, headers: dict[str, Any], payload: Any, body: bytes | str) -> str:
    if any(headers.get(name) is not None for name in ARGUMENT_HEADERS):
        return _joined(text for text in shown.texts() if text not in {"()", "[]", "{}"})
    return _unmaskable(payload, body) or _arguments(shown.payload())[:_LONGEST_ARGUMENTS]


def _unmaskable(payload: Any, body: bytes | str) -> str:
    """Return the text that replaces a body in which no secret can be located, or else ""."""
    if payload is None:
        return f"({counted(len(body), 'byte')}, not JSON)"
    return _TOO_DEEP if _is_too_deep(payload) else ""


def _arguments(payload: Any) -> str:
    if isinstance(payload, list) and len(payload) == _BODY_PARTS:
        return _as_json(*filter(None, payload[:2])) or "none"
    if isinstance(payload, dict) and "args" in payload:
        return _as_json(*filter(None, [payload["args"], payload.get("kwargs")])) or "none"
    return _as_json(payload)


def _as_json(*parts: Any) -> str:
    return _joined(json.dumps(part, ensure_ascii=False) for part in parts)


def _joined(parts: Iterable[Any]) -> str:
    return readable(" ".join(part if isinstance(part, str) else _text(part) for part in parts).strip())


def readable(content: bytes | str) -> str:
    """Return ``content`` as printable text, using Python escapes for anything else."""
    try:
        text = content if isinstance(content, str) else content.decode()
    except UnicodeDecodeError:
        return repr(content)
    return text if text.isprintable() else ascii(text)


def _text(value: Any) -> str:
    if isinstance(value, str):  # JSON allows lone surrogates, which no output or key can contain
        return value.encode(errors="backslashreplace").decode()
    return "" if value is None else _TOO_DEEP if _is_too_deep(value) else str(_json_value(value))


def _datetime(value: Any) -> datetime | None:
    if isinstance(value, str):
        try:
            value = datetime.fromisoformat(value)
        except ValueError:
            return None
    if not isinstance(value, datetime):
        return None
    return value if value.tzinfo else value.replace(tzinfo=UTC)


def _time(name: str, text: str) -> datetime | None:
    if age := re.fullmatch(r"(\d{1,5})([smhd])", text):
        return datetime.now(UTC) - timedelta(**{_UNITS[age[2]]: int(age[1])})
    if (time := _datetime(text.removesuffix(" UTC"))) or not text:
        return time
    raise BadInputError(
        f"{name} {text!r} is neither an age nor a time",
        next_step="use an age such as 30m, 2h or 7d, or a UTC time such as 2026-01-02T03:04",
    )


def _json_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _json_value(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_json_value(item) for item in value]
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, (bytes, memoryview)):
        return readable(bytes(value))
    return value if isinstance(value, (str, int, float, bool)) or value is None else str(value)


@dataclass(frozen=True)
class Selection:
    """A filter for the messages in ``source``. A message must match all fields that are set."""

    names: tuple[str, ...] = ()
    """Full names or name prefixes."""
    task: str = ""
    queue: str = ""
    reason: Reason | None = None
    error: str = ""
    """Text in the error's class name or message, in any case."""
    since: datetime | None = None
    until: datetime | None = None
    source: Source = DEAD
    release: str = ""
    """The id of the release that ran or sent the task."""
    periods: tuple[tuple[datetime, datetime], ...] = ()
    """When ``release`` ran, to select by time too. RabbitMQ cannot record the release of a dead letter."""
    kind: str = ""
    """The exact `DeadLetter.kind`. With ``task``, it selects groups of `failure_groups`."""
    search: str = ""
    """Words that must all occur, in any case, in the fields that are shown. Hidden arguments never match."""
    prefix: str = ""
    """The start of each task id of a job."""

    def between(self, since: str, until: str, names: tuple[str, str] = ("--since", "--until")) -> Self:
        """Return a copy limited to a period. Each end is an age (`2h`), a UTC time or "".

        ``names`` are the options or form fields of the two ends, for error messages.

        Raises:
            BadInputError: a value is invalid, or ``since`` is later than ``until``.
        """
        start, end = _time(names[0], since), _time(names[1], until)
        if start and end and start > end:
            raise BadInputError(
                f"{names[0]} {since} is later than {names[1]} {until}", next_step="swap the two values"
            )
        return replace(self, since=start, until=end)

    def matches(self, dead: DeadLetter) -> bool:
        """Return whether ``dead`` matches the filter."""
        return (
            (not self.names or dead.name.startswith(self.names))
            and dead.name.startswith(self.prefix)
            and self.task in ("", dead.task or "none")
            and (not self.kind or self.kind == (dead.kind or "none"))
            and self.queue in ("", dead.queue)
            and self.reason in (None, dead.reason)
            and (not self.error or self.error.casefold() in f"{dead.kind} {dead.error}".casefold())
            and (not self.since or (dead.died is not None and dead.died >= self.since))
            and (not self.until or (dead.died is not None and dead.died <= self.until))
            and (not self.release or self._is_of_release(dead))
            and (not self.search or self._is_found(dead))
        )

    def _is_found(self, dead: DeadLetter) -> bool:
        fields = dead.name, dead.task, dead.queue, dead.node, dead.kind, dead.error, dead.arguments
        text = " ".join([*fields, dead.traceback]).casefold()
        return all(word in text for word in self.search.casefold().split())

    def _is_of_release(self, dead: DeadLetter) -> bool:
        if not (dead.failure or dead.reason in {Reason.REJECTED, Reason.DELIVERY_LIMIT}):
            return False
        build, _, configuration = self.release.partition(".")
        is_of_build = build in (dead.release, dead.message.headers.get(RELEASE))
        is_in_period = any(dead.died and start <= dead.died <= end for start, end in self.periods)
        if configuration:  # a task records only its build
            return is_in_period and (is_of_build or not dead.failure)
        return is_of_build or is_in_period

    def check(self, found: Iterable[str]) -> None:
        """Check the ids that the user asked for (``self.names``) against ``found``, the ids in the queue.

        The user may abbreviate an id to a prefix. Raise `BadInputError` if an id is unknown or ambiguous.
        """
        found, noun = sorted(set(found)), self.source.noun
        has_filters = self != Selection(self.names, source=self.source)
        for name in self.names:
            hits = [candidate for candidate in found if candidate.startswith(name)]
            if not hits:
                raise BadInputError(
                    f"there is no {noun} {name!r}" + (" that matches the filters" if has_filters else ""),
                    next_step=f"run clusterkit {self.source.command('list')} to list {noun}s"
                    + ("" if self.source == DEAD else "; for a dead letter, add --dead"),
                )
            if len(hits) > 1 and name not in hits:
                raise BadInputError(
                    f"the prefix {name!r} matches {len(hits)} {noun}s: {', '.join(hits[:5])}",
                    next_step="use a longer prefix or the full name",
                )

    def exact(self, found: Iterable[str]) -> frozenset[str]:
        """Return the ids in ``found`` that the user asked for in ``self.names``, in full or by a prefix.

        A name that equals an id selects only that id, even if longer ids start with it.
        """
        found = set(found)
        return frozenset(
            candidate
            for candidate in found
            for name in self.names
            if candidate == name or (candidate.startswith(name) and name not in found)
        )
