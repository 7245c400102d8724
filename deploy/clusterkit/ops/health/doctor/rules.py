"""The doctor's entries of the catalogue: risks, most of which only the whole inventory can show.

The status does not evaluate them. A risk that is also a problem takes its condition from that entry.
"""

from typing import Final
lazy from collections.abc import Callable, Iterable

from clusterkit.ops.health.facts import ClusterState
from clusterkit.ops.health.status import observations
from clusterkit.runtime.monitor.catalogue.model import Area, Entry, Facts
lazy from clusterkit.runtime.monitor.catalogue import Finding, Severity

#: Fraction of a limit above which a rule warns, while there is still time to act.
NEARLY: Final = 0.8


class Rule(Entry):
    """An entry whose one fact is the doctor's snapshot of the cluster."""

    @property
    def name(self) -> str:
        """The name that the doctor prints."""
        return self.id

    def check(self, facts: ClusterState) -> list[Finding]:
        """Return this rule's findings."""
        return self.find(Facts(facts))


#: All rules, in the order of their definition.
RULES: Final[list[Rule]] = []


def rule(severity: Severity, source: str) -> Callable[[Callable[[ClusterState], Iterable[Finding]]], Rule]:
    """Return a decorator that adds a function to `RULES`, with its first docstring line as the summary.

    ``source`` cites the documentation or the test result that justifies the rule.
    """

    def decorate(check: Callable[[ClusterState], Iterable[Finding]]) -> Rule:
        def condition(facts: Facts) -> Iterable[Finding]:
            return check(facts[ClusterState])

        name, summary = check.__name__.replace("_", "-"), (check.__doc__ or "").partition("\n")[0]
        RULES.append(Rule(name, Area.HOSTS, summary, condition, severity, source=source))
        return RULES[-1]

    return decorate


def shared(facts: ClusterState, *entries: Entry) -> list[Finding]:
    """Return what the status's ``entries`` find."""
    observed = observations(facts)
    return [finding for entry in entries for finding in entry.find(observed)]
