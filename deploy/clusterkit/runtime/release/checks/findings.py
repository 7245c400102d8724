"""The findings of the compatibility report, and the registry of the rules that produce them.

The CLI imports this module and the rules, so they must not import Celery.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from clusterkit.runtime.contract.manifest import DefectKind, Manifest

#: The inventory's model, or an object with those of its attributes that an export has (`review.exported`).
Cluster: TypeAlias = Any
#: An error stops a deployment. A warning needs a decision. An info describes a difference from Celery.
Severity: TypeAlias = Literal["error", "warning", "info"]
SEVERITIES: Final[tuple[Severity, ...]] = ("error", "warning", "info")
Check: TypeAlias = "Callable[[Cluster, Manifest], Iterable[str | Fix | Harm]]"


@dataclass(frozen=True)
class Fix:
    """A fix with the app's own values. A rule may yield one, to replace its general fix."""

    text: str


@dataclass(frozen=True)
class Harm:
    """Yielded by a warning's rule that has evidence of a wrong result or a loss.

    The warning is then an error, unless the cluster already runs with it. If the inventory line
    ``key: value`` follows the app's choice, a cluster's first deployment takes that line instead.
    """

    key: str = ""
    value: str = ""


@dataclass(frozen=True)
class Finding:
    """One way in which an app cannot run on a cluster, or behaves differently than on stock Celery."""

    id: str
    severity: Severity
    title: str
    subjects: tuple[str, ...]
    """One line for each task or setting concerned."""
    fix: str
    harm: Harm | None = None


@dataclass(frozen=True)
class Rule:
    """The definition of a finding. ``acceptable`` is whether `accepted_findings` may list its id."""

    id: str
    severity: Severity
    title: str
    fix: str
    acceptable: bool
    explanation: str
    check: Check
    plural: str
    """What the subjects are, for a shortened list: "and 7 more cases"."""

    def apply(self, cluster: Cluster, manifest: Manifest) -> Finding | None:
        """Return the finding for the app that ``manifest`` describes, or None if nothing is concerned."""
        found = list(self.check(cluster, manifest))
        subjects = tuple(dict.fromkeys(subject for subject in found if isinstance(subject, str)))
        fix = next((subject.text for subject in found if isinstance(subject, Fix)), self.fix)
        harm = next((subject for subject in found if isinstance(subject, Harm)), None)
        return Finding(self.id, self.severity, self.title, subjects, fix, harm) if subjects else None


#: Every rule by its id. Importing the package `rules` fills it.
RULES: Final[dict[str, Rule]] = {}


def rule(
    severity: Severity, title: str, *, fix: str, acceptable: bool = False, plural: str = "cases"
) -> Callable[[Check], Check]:
    """Return a decorator that registers a function, which yields a line for each task or setting concerned.

    The function's name, with dashes, is the finding's id. Inventories list ids, so never rename one. Its
    docstring is the explanation in docs/reference/findings.md. A warning or an info can always be accepted,
    and an error only with ``acceptable``.
    """

    def register(check: Check) -> Check:
        name = check.__name__.replace("_", "-")
        if name in RULES:
            raise ValueError(f"two rules have the id {name}")
        explanation = inspect.cleandoc(check.__doc__ or "")
        may_accept = acceptable or severity != "error"
        RULES[name] = Rule(name, severity, title, fix, may_accept, explanation, check, plural)
        return check

    return register


def defect(manifest: Manifest, kind: DefectKind) -> Iterator[str | Fix]:
    """Yield the subjects of a defect that the import has found, and its own fix if it has one."""
    if defect := manifest.get("defects", {}).get(kind):
        yield from defect["subjects"]
        if defect["fix"]:
            yield Fix(defect["fix"])
