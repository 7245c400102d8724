"""What `cluster status` and `cluster doctor` report."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum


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


@dataclass(frozen=True)
class Finding:
    """Something that is wrong (``what``), and the command or inventory change that fixes it."""

    what: str
    fix: str
    severity: Severity = Severity.PROBLEM
    seen: str = ""
    """The observed values, unless ``what`` includes them."""
    rule: str = ""
    source: str = ""
    """The name of the doctor's rule, and the documentation or test result that justifies the rule."""
    in_app: bool = field(default=False, compare=False)
    """Whether the cause is a process that runs the app: a worker node or the scheduler."""
    blocks: bool = field(default=True, compare=False)
    """Whether a problem makes it unsafe to take a host out of service."""

    def __str__(self) -> str:
        return f"{self.what}: {self.fix}"

    def to_json(self) -> dict[str, str]:
        """Return the fields that `cluster doctor --json` prints."""
        return {name: getattr(self, name) for name in ("rule", "severity", "what", "seen", "source", "fix")}
