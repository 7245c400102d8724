"""Looks up the findings of the compatibility report by id."""

from __future__ import annotations

from typing import Any

from clusterkit.runtime.release.checks import rules
from clusterkit.runtime.release.checks.findings import RULES, Finding


def finding(name: str, cluster: Any, manifest: Any) -> Finding | None:
    """Return the finding with the id ``name``, after applying all rules."""
    assert name in RULES
    return next((finding for finding in rules.findings(cluster, manifest) if finding.id == name), None)


def subjects(name: str, cluster: Any, manifest: Any) -> list[str]:
    """Return the tasks or settings that the finding ``name`` concerns."""
    found = finding(name, cluster, manifest)
    return list(found.subjects) if found else []


def fix(name: str, cluster: Any, manifest: Any) -> str:
    """Return the fix of the finding ``name``, which must be reported."""
    found = finding(name, cluster, manifest)
    assert found, name
    return found.fix
