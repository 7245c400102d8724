"""The compatibility report: an app's findings, which of them are accepted or new, and their text.

`clusterkit check`, every deployment and `clusterkit-worker check` share it. Do not import Celery here.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Self

from clusterkit.runtime.release.checks import rules
from clusterkit.runtime.release.checks.findings import RULES, SEVERITIES
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster, Finding

REFERENCE: Final = "docs/reference/findings.md"
#: What is true of every app, and therefore no finding.
GENERAL: Final = "a task can run twice: docs/reference/differences.md"
#: The most lines that the short form has for one finding's subjects.
_SHORT: Final = 6
#: Warnings that are errors if the last deployment lacked them: a new lock file must not cost the guarantees.
_ERRORS_IF_NEW: Final = frozenset({"untested-celery", "untested-library"})


@dataclass(frozen=True)
class Report:
    """All findings of an app on a cluster, the most severe first.

    Attributes:
        accepted: The ids in the inventory's `accepted_findings`.
        known: The `marks` of the last deployment, or None if there was none or it recorded none.
    """

    findings: tuple[Finding, ...]
    accepted: frozenset[str] = frozenset()
    known: frozenset[str] | None = None

    @classmethod
    def of(
        cls,
        cluster: Cluster,
        *manifests: Manifest,
        known: Collection[str] | None = None,
        is_first: bool = False,
    ) -> Self:
        """Apply every rule to the app. Each of the ``manifests`` describes it on one host.

        ``is_first`` marks a cluster that has never been deployed.
        """
        merged: dict[str, Finding] = {}
        for found in (finding for manifest in manifests for finding in rules.findings(cluster, manifest)):
            first = merged.get(found.id, found)
            subjects = tuple(dict.fromkeys((*first.subjects, *found.subjects)))
            merged[found.id] = replace(first, subjects=subjects)
        for name, finding in merged.items():
            is_new = known is not None and _marks(finding).isdisjoint(known)
            if (finding.harm and (is_first or is_new)) or (name in _ERRORS_IF_NEW and is_new):
                merged[name] = replace(finding, severity="error")
        return cls(
            tuple(sorted(merged.values(), key=lambda found: (SEVERITIES.index(found.severity), found.id))),
            frozenset(name for name in cluster.accepted_findings if name in RULES and RULES[name].acceptable),
            None if known is None else frozenset(known),
        )

    @property
    def open(self) -> list[Finding]:
        """The findings that are not accepted."""
        return [finding for finding in self.findings if finding.id not in self.accepted]

    @property
    def errors(self) -> list[Finding]:
        """The findings that stop a deployment."""
        return [finding for finding in self.open if finding.severity == "error"]

    @property
    def new(self) -> list[Finding]:
        """The findings with only the subjects that the last deployment did not have.

        This includes accepted findings, so that accepting an id does not hide a task that is added later.
        """
        known = self.known
        if known is None:
            return self.open
        narrowed = (
            replace(
                finding,
                subjects=tuple(line for line in finding.subjects if _mark(finding, line) not in known),
            )
            for finding in self.findings
        )
        return [finding for finding in narrowed if finding.subjects]

    def marks(self) -> list[str]:
        """Return a digest of each subject of each finding, for a deployment to record."""
        return sorted({mark for finding in self.findings for mark in _marks(finding)})

    def text(self, *, everything: bool = False) -> str:
        """Return the open findings, and what is new in the accepted ones. ``everything`` omits nothing."""
        shown = self.findings if everything else (*self.open, *(o for o in self.new if o.id in self.accepted))
        return self.describe(shown, short=not everything)

    def brief(self) -> str:
        """Return `text` with only one line for each info, which needs no decision, and shorter warnings."""
        infos = [finding for finding in self.open if finding.severity == "info"]
        others = replace(
            self,
            findings=tuple(
                _cut(finding) if finding in self.open else finding
                for finding in self.findings
                if finding not in infos
            ),
        )
        return "\n".join([others.text(), "", *(f"info {info.id}: {info.title}" for info in infos)]).strip()

    def describe(self, findings: Iterable[Finding], *, short: bool = True) -> str:
        """Return a paragraph for each of ``findings``. ``short`` limits the number of subjects."""
        return "\n\n".join(self._paragraph(finding, short=short) for finding in findings)

    def _paragraph(self, finding: Finding, *, short: bool) -> str:
        lines = list(finding.subjects)
        if short and len(lines) > _SHORT:
            lines[_SHORT - 1 :] = [f"and {len(lines) - _SHORT + 1} more {RULES[finding.id].plural}"]
        label = "accepted" if finding.id in self.accepted else finding.severity
        head = f"{label} {finding.id}: {finding.title}"
        return "\n  ".join([head, *lines, f"fix: {finding.fix}"])

    def summary(self) -> str:
        """Return the number of findings of each kind, as in ``0 errors, 1 warning, 2 infos, 1 accepted``."""
        counts = {name: sum(finding.severity == name for finding in self.open) for name in SEVERITIES}
        parts = [counted(count, name) for name, count in counts.items()]
        return ", ".join([*parts, f"{len(self.findings) - len(self.open)} accepted"])

    def to_json(self) -> list[dict[str, Any]]:
        """Return every finding, with whether it is accepted and which of its subjects are new."""
        new = {finding.id: finding.subjects for finding in self.new}
        return [
            {key: value for key, value in vars(finding).items() if key != "harm"}
            | {"accepted": finding.id in self.accepted, "new": new.get(finding.id, ())}
            for finding in self.findings
        ]


def _cut(finding: Finding) -> Finding:
    """Return a warning with only its first subject if the short form could not list all of them anyway."""
    first, *rest = finding.subjects
    if finding.severity != "warning" or len(rest) < _SHORT:
        return finding
    return replace(finding, subjects=(first, f"and {len(rest)} more {RULES[finding.id].plural}"))


def _marks(finding: Finding) -> set[str]:
    """Return the subjects' marks. A `Harm` has its own too, so that a renamed task does not make it new."""
    return {_mark(finding, line) for line in (*finding.subjects, *([""] if finding.harm else ()))}


def _mark(finding: Finding, subject: str) -> str:
    text = re.sub(r"\.py:\d+", ".py", f"{finding.id} {subject}")  # code that has only moved is not new
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:8]
