"""Deployments that did not finish, and an app that `clusterkit dev` runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from clusterkit.runtime.contract.x_death import NOTIFICATIONS
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.hosts import node_of, stopped_for_another
from clusterkit.runtime.monitor.catalogue.model import (
    ALL,
    ENTRIES,
    Alert,
    Area,
    Facts,
    Finding,
    Severity,
    entry,
)
from clusterkit.runtime.monitor.catalogue.observations import (
    RETIRING,
    Deployments,
    Services,
    ServiceStatus,
    Workers,
)
from clusterkit.runtime.monitor.catalogue.tasks import Schedule
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.remedies import Heals, Manual, Run

_REPORTED: Final = "The command that failed has reported it."
#: What is missing while the app does not run.
_WITHOUT_APP: Final = (
    "service-down", "node-silent", "queue-without-consumer", "notifier-missing", "scheduler-missing",
    "scheduler-crashed",
)  # fmt: skip


def _app_services(facts: Facts) -> list[ServiceStatus]:
    return [service for service in facts[Services].all if service.name.startswith(("worker-", "scheduler"))]


def _app_subjects(facts: Facts) -> tuple[str, ...]:
    services = (f"{service.name}@{service.host}" for service in _app_services(facts))
    nodes = (node.name for node in (facts.get(Workers) or Workers(())).nodes)
    return (*services, *nodes, *facts.setup.queues, NOTIFICATIONS, "scheduler")


@entry(Area.DEPLOYMENT, Manual, explains=_WITHOUT_APP, no_alert=_REPORTED)
def app_refused(facts: Facts) -> Iterator[Finding]:
    """A new cluster has only its servers, because the deployment refused the app."""
    if since := facts[Deployments].refused_at:
        advice = Manual(f"correct the app, then run `{facts.setup.up}`")
        what = f"no release is deployed: the app was refused at {since}"
        yield Finding(what, advice, "app", affects=_app_subjects(facts))


@entry(Area.DEPLOYMENT, Run, explains=("handover-unfinished", "deployment-killed"), no_alert=_REPORTED)
def release_unfinished(facts: Facts) -> Iterator[Finding]:
    """A release or a rollback stopped before it reached all worker hosts."""
    setup, deployments = facts.setup, facts[Deployments]
    if (release := deployments.release) and not deployments.is_locked:
        after = " to finish it"
        if release.back:
            after += f", or `{setup.run('', *release.back)}` to roll back"
        remedy = setup.run("", *release.resume).worded("run", after)
        yield Finding(f"release {release.id} did not reach all worker hosts", remedy, release.id, affects=ALL)


@entry(Area.DEPLOYMENT, Run, explains=("handover-unfinished", "deployment-killed"), no_alert=_REPORTED)
def deployment_unfinished(facts: Facts) -> Iterator[Finding]:
    """`cluster up` was interrupted, or a step failed, after it had begun to change hosts."""
    deployments = facts[Deployments]
    if (up := deployments.up) and not deployments.release and not deployments.is_locked:
        what = (
            f"the deployment by {up.who} at {up.since} did not finish ({up.outcome}),"
            " so some services may have their old settings"
        )
        yield Finding(what, facts.setup.up.worded(), "deployment", affects=ALL)


@dataclass(frozen=True)
class Deployer:
    """The result store's record of ``who`` has begun a deployment, and whether it still renews its lease."""

    who: str
    is_alive: bool


_KILLED: Final = Alert(
    "ClusterkitDeploymentKilled",
    "ticket",
    "5m",
    "a deployment was killed before it finished",
    "Hosts may run different releases or settings.",
)


@entry(Area.DEPLOYMENT, Run, alerts=(_KILLED,), blocks=False)
def deployment_killed(facts: Facts) -> Iterator[Finding]:
    """A deployment has stopped without a result, for example together with its CI job."""
    deployer, deployments = facts[Deployer], facts.get(Deployments)
    if not deployer.is_alive and not (deployments and deployments.is_locked):
        what = f"the deployment by {deployer.who} was killed or cut off before it finished"
        yield Finding(what, facts.setup.up.worded(), "deployment")


#: The problems that a deployment causes for a while.
_WHILE_DEPLOYING: Final = (
    "service-down", "service-not-working", "node-silent", "node-differs", "queue-without-consumer",
    "notifier-missing", "scheduler-missing", "queue-missing", "policy-differs",
)  # fmt: skip


@entry(Area.DEPLOYMENT, Heals, explains=_WHILE_DEPLOYING, no_alert="The command reports it.", blocks=False)
def deployment_running(facts: Facts) -> Iterator[Finding]:
    """A running deployment has not yet started or updated some services."""
    command = facts[Deployments].other_command
    if command and facts[Deployer].is_alive and any(ENTRIES[name].find(facts) for name in _WHILE_DEPLOYING):
        remedy = Heals("wait for it to finish")
        yield Finding(f"a deployment is running ({command})", remedy, "deployment", affects=ALL)


@entry(Area.DEPLOYMENT, Run, no_alert=_REPORTED)
def handover_unfinished(facts: Facts) -> Iterator[Finding]:
    """An interrupted deployment has left a worker node with two instances."""
    services = facts[Services].all
    running = Counter(
        node_of(service)
        for service in services
        if service.name.startswith("worker-") and service.state == "running"
    )
    left = {
        "old and new workers running side by side": [name for name, count in running.items() if count > 1],
        "the replacement of these workers unfinished": [*map(node_of, stopped_for_another(services))],
    }
    remedy = facts.setup.up.worded("run that deployment again, or")
    for what, nodes in left.items():
        if nodes and not facts[Deployments].is_locked:
            yield Finding(f"an interrupted deployment left {what}: {list_names(nodes)}", remedy, nodes[0])


@entry(Area.DEPLOYMENT, Run, explains=("node-waits-for-store",), alerts=(alerts.NODE_MISSING,))
def host_skipped(facts: Facts) -> Iterator[Finding]:
    """A host has missed a deployment, because it was unreachable."""
    nodes = (facts.get(Workers) or Workers(())).nodes
    for host, stamp in facts[Deployments].skipped.items():
        consumes = any(
            set(node.queues) - set(node.pauses.get("paused", ()))
            for node in nodes
            if node.answers and node.name.endswith(f"@{host}") and node.pauses.get("known", True)
        )
        effect = (
            "still runs tasks on its old release" if consumes else "consumes nothing until it has caught up"
        )
        remedy = facts.setup.up.worded("once SSH can reach it, run")
        yield Finding(f"host {host} missed a deployment {stamp}, and {effect}", remedy, host)


@entry(Area.DEPLOYMENT, Manual, severity=Severity.REMARK)
def release_pinned(facts: Facts) -> Iterator[Finding]:
    """Deployments keep a release, because it came from a rollback or from another source."""
    if pinned := facts[Deployments].pinned:
        release, how = pinned
        command = facts.setup.run("release")
        advice = f"once the inventory's app has the right code, run `{command}`, or add --unpin to `up`"
        yield Finding(f"`up` keeps release {release} ({how})", Manual(advice), release)


@dataclass(frozen=True)
class DevSession:
    """`clusterkit dev` runs the app from the folder ``source``, and holds the cluster lock."""

    source: str


@entry(Area.DEPLOYMENT, Manual, explains=_WITHOUT_APP, no_alert="Its terminal shows the error.")
def dev_app_down(facts: Facts) -> Iterator[Finding]:
    """The app that `clusterkit dev` runs has stopped, or does not answer."""
    is_silent = any(not node.answers for node in (facts.get(Workers) or Workers(())).nodes)
    is_down = any(service.state not in {"running", RETIRING} for service in _app_services(facts))
    has_crashed = bool((schedule := facts.get(Schedule)) and schedule.crash)
    if facts.get(DevSession) and (is_silent or is_down or has_crashed):
        advice = Manual("fix the error that `clusterkit dev` shows in its terminal, and save the file")
        yield Finding("a process of the app does not work", advice, "app", affects=_app_subjects(facts))


@entry(Area.DEPLOYMENT, Manual, severity=Severity.REMARK)
def dev_running(facts: Facts) -> Iterator[Finding]:
    """`clusterkit dev` runs the worker nodes and the scheduler."""
    what = f"clusterkit dev runs the worker nodes and the scheduler from {facts[DevSession].source}"
    yield Finding(what, Manual("see its terminal for errors, and press Ctrl-C there to stop it"), "app")
