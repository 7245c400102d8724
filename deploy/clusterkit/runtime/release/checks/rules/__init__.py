"""The rules of the compatibility report. Each is a pure function of a cluster and an app's manifest.

The rules run outside the app's process, or a rollback would bring back old rules. A rule is needed only if
the trial on throwaway servers would not show its problem, or if it refuses an inventory's mistake before any
change. A finding is accepted as a whole: accepting it for each task would let a rename stop a deployment.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from clusterkit.runtime.release.checks.findings import RULES, SEVERITIES
from clusterkit.runtime.release.checks.rules import (  # noqa: F401 - they define the rules
    access,
    add_ons,
    app,
    choices,
    delivery,
    limits,
    queues,
    release,
    schedule,
    settings,
    start,
    usage,
)

if TYPE_CHECKING:
    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster, Finding, Rule

_OF_SETTINGS: Final = (
    *("replaced-result-backend", "replaced-scheduler", "overridden-settings", "weakened-settings"),
    *("small-prefetch", "soft-limit-unreached", "pool-ignores-keys", "results-expire"),
)


def every() -> list[Rule]:
    """Return all rules, the most severe first."""
    return sorted(RULES.values(), key=lambda rule: (SEVERITIES.index(rule.severity), rule.id))


def findings(cluster: Cluster, manifest: Manifest) -> list[Finding]:
    """Return the findings for the app that ``manifest`` describes, including the accepted ones."""
    return [finding for rule in every() if (finding := rule.apply(cluster, manifest))]


def of_settings(cluster: Cluster, manifest: Manifest) -> list[Finding]:
    """Return only the findings about the app's Celery settings. ``manifest`` needs only `settings.of`."""
    return [finding for name in _OF_SETTINGS if (finding := RULES[name].apply(cluster, manifest))]
