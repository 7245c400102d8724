"""Run all diagnostic rules against a cluster."""

from dataclasses import replace
from typing import Final
lazy from collections.abc import Callable

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.config import topology
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.health import facts, jobs
from clusterkit.ops.health.doctor import broker, retention, rules, workers  # noqa: F401 - they define the rules
from clusterkit.ops.health.models import Drift, Hosts
from clusterkit.ops.inventory import loader
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import keystore, secrets
from clusterkit.ops.state.records import configurations
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.catalogue import Finding, Severity
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.inventory.model import Cluster

type _Preflight = Callable[[], dict[str, HostFacts] | None]

RULES: Final = tuple(sorted(rules.RULES, key=lambda rule: (list(Severity).index(rule.severity), rule.name)))


def collect(
    cluster: Cluster,
    preflight: _Preflight,
    drift: Callable[[], Drift | None],
    edited: Callable[[], dict[tuple[str, str], list[str]]] = dict,
) -> facts.ClusterState:
    """Return the facts that the rules check, with the full inventory: it includes drained worker nodes.

    ``preflight`` runs a deployment's preflight checks. ``drift`` returns the manual changes by host, and
    ``edited`` the services that were started with edited files.

    Raises:
        ClusterUnreachableError: The broker or the result store does not respond.
    """
    collected = facts.query(
        cluster, lambda: replace(_checked(preflight), drift=drift(), edited=edited()), doctor=True
    )
    if error := next(iter(collected.errors.values()), collected.unchecked):
        raise ClusterUnreachableError(str(error), next_step=setup_of(cluster).run("status")) from error
    return replace(
        collected,
        cluster=configurations.as_deployed(loader.load(str(cluster.directory), cluster.root)),
        expected_access=topology.definitions(cluster, secrets.of(cluster)),
        observed=(*collected.observed, jobs.short_histories(cluster)),
        backed_up=audit.last_backup(cluster),
        secrets_changed=keystore.last_change(cluster),
    )


def _checked(preflight: _Preflight) -> Hosts:
    try:
        return Hosts((), checked=preflight() or {})
    except PreflightError as error:
        return Hosts((), refused=tuple(map(str, error.problems)) or (str(error),))
    except DeployError as error:  # a host cannot be reached
        return Hosts((), refused=(str(error).splitlines()[0],))


def judge(collected: facts.ClusterState) -> list[Finding]:
    """Apply all rules to ``collected``. Return the findings, most severe first."""
    return [finding for rule in RULES for finding in rule.check(collected)]


def to_json(finding: Finding) -> dict[str, str]:
    """Return the fields that `cluster doctor --json` prints."""
    return {name: getattr(finding, name) for name in ("rule", "severity", "what", "seen", "source", "fix")}
