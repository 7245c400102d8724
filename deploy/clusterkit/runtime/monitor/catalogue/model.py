"""The types of the catalogue, the decorator that adds an entry, and the evaluation."""

from __future__ import annotations

import traceback
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, cast

from clusterkit.runtime.errors import InterruptedByUserError
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.remedies import Manual, Remedy, Repair, Run

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    Condition = Callable[["Facts"], Iterable["Finding"]]

_T = TypeVar("_T")
#: In `Finding.affects`: the cause explains its entry's symptoms, whatever their subject.
ALL: Final = ("*",)


class Severity(StrEnum):
    """How serious a finding is. The status reports problems and remarks, and the doctor the other three."""

    PROBLEM = "problem"
    """Something is broken now, so the cluster is unhealthy."""
    DANGER = "danger"
    """Tasks or results can be lost, or a task can never finish."""
    WARNING = "warning"
    """Tasks can be delayed, run twice, or stop."""
    REMARK = "remark"
    """Something needs attention, but the cluster is healthy."""
    NOTE = "note"
    """The cluster could be safer. This may be intentional."""


class Area(IntEnum):
    """What an entry is about. Findings are listed in this order, in which each area needs the ones before."""

    HOSTS, CERTIFICATES, BROKER, STORE, DEPLOYMENT, SERVICES, WORKERS, QUEUES, TASKS, MONITORING = range(10)


class _UnknownError(LookupError):
    """A condition needs a fact that was not observed."""


class Facts:
    """Observations, at most one of each type. None stands for one that failed, and is left out."""

    def __init__(self, *observations: object) -> None:
        self._by_type = {type(fact): fact for fact in (Setup(), *observations) if fact is not None}

    def __iter__(self) -> Iterator[object]:
        return iter(self._by_type.values())

    def __getitem__(self, kind: type[_T]) -> _T:
        """Return the fact of type ``kind``. If it is unknown, the condition that asked ends here."""
        if kind not in self._by_type:
            raise _UnknownError(kind.__name__)
        return cast("_T", self._by_type[kind])

    def get(self, kind: type[_T]) -> _T | None:
        """Return the fact of type ``kind``, or None if it is unknown."""
        return cast("_T | None", self._by_type.get(kind))

    @property
    def setup(self) -> Setup:
        """What the inventory says, as far as the consumer knows it."""
        return self[Setup]


@dataclass(frozen=True)
class Finding:
    """One occurrence of an entry: ``what`` is wrong with ``subject``, such as a host, a node or a queue."""

    what: str
    remedy: Remedy
    subject: str = ""
    host: str = ""
    """The host of the subject, so that a cause on that host can explain this finding."""
    affects: tuple[str, ...] = ()
    """Besides ``subject``, the subjects and hosts whose symptoms this finding explains, or `ALL`."""
    seen: str = ""
    """The observed values, unless ``what`` includes them."""
    entry: Entry = field(default_factory=lambda: Entry("", Area.HOSTS, "", None), repr=False)
    symptoms: tuple[Finding, ...] = ()
    """`Entry.find` sets ``entry``, and `diagnose` sets ``symptoms``."""

    @property
    def id(self) -> str:
        """The entry's ID."""
        return self.entry.id

    @property
    def severity(self) -> Severity:
        """The entry's severity."""
        return self.entry.severity

    @property
    def source(self) -> str:
        """The entry's source, which only the doctor's rules have."""
        return self.entry.source

    @property
    def rule(self) -> str:
        """The name of the doctor's rule, or "" for a finding of the status."""
        return self.id if self.source else ""

    @property
    def fix(self) -> str:
        """The remedy, in words."""
        return f"cause unknown; {self.remedy}" if self.entry.is_symptom else str(self.remedy)

    @property
    def blocks(self) -> bool:
        """Whether this finding or a symptom of it makes it unsafe to take a host out of service."""
        return any(each.severity is Severity.PROBLEM and each.entry.blocks for each in (self, *self.symptoms))

    def __str__(self) -> str:
        return "\n  - ".join((f"{self.what}: {self.fix}", *(each.what for each in self.symptoms)))

    def to_json(self) -> dict[str, Any]:
        """Return an item of the ``findings`` of `cluster status --json`."""
        return self.identity() | {
            "cause_known": not self.entry.is_symptom,
            "remedy": self.remedy.to_json(),
            "symptoms": [symptom.identity() for symptom in self.symptoms],
        }

    def identity(self) -> dict[str, Any]:
        """Return the fields that a symptom has too."""
        return {"id": self.id, "severity": self.severity, "subject": self.subject, "what": self.what}


@dataclass(frozen=True)
class Alert:
    """An alerting rule. Entries may share one, and rules with different severities may share a name."""

    name: str
    severity: Literal["page", "ticket", "delivery"]
    """`page`: processing has stopped or is about to. `ticket`: investigate during working hours.
    `delivery`: about the way to the receivers, so each of them gets it."""
    duration: str
    """How long the condition must hold before the alert fires (Prometheus' `for`)."""
    summary: str
    description: str | Callable[[Setup], str]
    expr: str | Callable[[Setup], str] | None = None
    """PromQL without the cluster label; "" if the cluster needs no such rule. With None, the alert fires for
    each ``subject`` for which the exporter finds an entry that has this alert (`clusterkit_problem`)."""
    command: str | Callable[[Setup], Run] = "status"
    """The first command to run when investigating."""
    link: str = ""
    """The page of Flower that shows it. The default is the Overview, which lists the problems."""


@dataclass(frozen=True, eq=False)
class Entry:
    """A kind of problem. `entry` describes the fields."""

    id: str
    area: Area
    summary: str
    condition: Condition | None = field(repr=False)
    """None if no fact shows it. Prometheus finds most of these in a rate or a trend."""
    severity: Severity = Severity.PROBLEM
    remedies: tuple[type[Remedy], ...] = ()
    explains: tuple[str, ...] = ()
    alerts: tuple[Alert, ...] = ()
    no_alert: str = ""
    is_symptom: bool = False
    blocks: bool = True
    source: str = ""
    """For a rule of the doctor: the documentation or the test result that justifies it."""

    def find(self, facts: Facts) -> list[Finding]:
        """Return this entry's findings, up to the first fact that its condition needs and ``facts`` lack.

        If the condition raises, the last finding reports that, so that it hides no other entry's findings.
        """
        findings: list[Finding] = []
        try:
            for finding in self.condition(facts) if self.condition else ():
                findings.append(replace(finding, entry=self))  # noqa: PERF401
        except _UnknownError:
            pass
        except InterruptedByUserError:
            raise
        except Exception as error:  # noqa: BLE001 - it becomes a finding
            findings.append(self._failure(error))
        return findings

    def _failure(self, error: Exception) -> Finding:
        """Return the finding about ``error``. It is as serious as what this entry could not rule out."""
        frame = traceback.extract_tb(error.__traceback__)[-1]
        # Not the error's text, which may quote a secret.
        cause = f"{type(error).__name__} in {Path(frame.filename).name}, line {frame.lineno}"
        failed = replace(_CHECK_FAILED, severity=self.severity, blocks=self.blocks, source=self.source)
        remedy = Manual("report this as a bug in clusterkit")
        return Finding(f"the check {self.id} failed with {cause}", remedy, self.id, entry=failed)


#: The entries of the status, Flower and the alerts, by ID.
ENTRIES: Final[dict[str, Entry]] = {}


def add(new: Entry) -> Entry:
    """Add an entry to the catalogue, and return it."""
    if ENTRIES.setdefault(new.id, new) is not new:
        raise ValueError(f"the catalogue already has an entry {new.id}")
    return new


_CHECK_FAILED: Final = add(
    Entry(
        "check-failed",
        Area.MONITORING,
        "A check has raised an error. The finding has that check's severity.",
        None,
        remedies=(Manual,),
        no_alert="It is a bug.",
    )
)


def entry(  # noqa: PLR0913 - the fields of an entry
    area: Area,
    *remedies: type[Remedy],
    severity: Severity = Severity.PROBLEM,
    explains: Collection[str] = (),
    alerts: Collection[Alert] = (),
    no_alert: str = "",
    is_symptom: bool = False,
    blocks: bool = True,
) -> Callable[[Condition], Entry]:
    """Return a decorator that adds a condition to the catalogue.

    The function's name, with hyphens, is the ID. The first line of its docstring is the entry's sentence in
    the reference.

    Args:
        area: What the entry is about.
        remedies: The kinds of remedy that its findings have.
        severity: `PROBLEM` or `REMARK`.
        explains: The IDs of its symptoms. It explains one whose subject or host it `Finding.affects`.
        alerts: The alerts for it or for its effect. `explains` never silences one.
        no_alert: Why a problem has no alert.
        is_symptom: Whether it shows only an effect, so that its cause is unknown unless an entry explains
            it. Its remedy must name the log.
        blocks: Whether the problem makes it unsafe to take a host out of service.
    """

    def decorate(condition: Condition) -> Entry:
        name, summary = condition.__name__.replace("_", "-"), (condition.__doc__ or "").partition("\n")[0]
        details = (tuple(explains), tuple(alerts), no_alert, is_symptom, blocks)
        return add(Entry(name, area, summary, condition, severity, remedies, *details))

    return decorate


def diagnose(facts: Facts, entries: Iterable[Entry] | None = None) -> list[Finding]:
    """Return the findings that no other explains, each with its symptoms. The first is the one to act on."""
    chosen = sorted(ENTRIES.values() if entries is None else entries, key=lambda each: each.area)
    findings = [*dict.fromkeys(finding for each in chosen for finding in each.find(facts))]
    findings.sort(key=lambda each: (_rank(each), not isinstance(each.remedy, Repair)))
    causes: dict[Finding, Finding] = {}
    for finding in findings:
        for cause in findings:
            if _explains(cause, finding) and _root(cause, causes) != finding:
                causes[finding] = cause
                break
    return [
        replace(root, symptoms=tuple(each for each in causes if _root(each, causes) == root))
        for root in findings
        if root not in causes
    ]


def flatten(findings: Iterable[Finding]) -> list[Finding]:
    """Return ``findings``, each followed by its symptoms."""
    return [each for finding in findings for each in (finding, *finding.symptoms)]


def _rank(finding: Finding) -> int:
    return list(Severity).index(finding.severity)


def _explains(cause: Finding, symptom: Finding) -> bool:
    if symptom.id not in cause.entry.explains or _rank(cause) > _rank(symptom):  # a remark hides no problem
        return False
    affected = {cause.subject, *cause.affects} - {""}
    return cause.affects == ALL or bool(affected & {symptom.subject, symptom.host})


def _root(finding: Finding, causes: dict[Finding, Finding]) -> Finding:
    while finding in causes:
        finding = causes[finding]
    return finding
