"""Terminal output for cluster status, hosts, releases, probes and certificates."""

import shutil
import time
from collections import Counter
from datetime import UTC, datetime
from typing import Final
lazy from collections.abc import Iterable, Iterator

from rich.markup import escape
from rich.text import Text
lazy from rich.console import Console
lazy from rich.table import Table

from clusterkit.ops.common import resources
from clusterkit.ops.common.tables import new_table
from clusterkit.ops.config import urls
from clusterkit.ops.health.models import RETIRING, NodeStatus
from clusterkit.ops.health.preflight.report import Report, Verdict
from clusterkit.ops.operations.release.order import named
from clusterkit.ops.state.sharing import host_ssh
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.health.probes import Probes
lazy from clusterkit.ops.health.status import Status
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy.up import Deployed
lazy from clusterkit.ops.operations.release.listing import KnownRelease
lazy from clusterkit.ops.state.credentials.variable_changes import Secret
lazy from clusterkit.ops.state.records.drain_marks import DrainMark
lazy from clusterkit.runtime.monitor.catalogue import Finding

_UNKNOWN: Final = "unknown"
#: A task of the example app, suggested after a deployment.
_SAMPLE: Final = "tasks.hello.add"
#: Rich style for each severity of a finding. Problems come last, where they stay on the screen.
_STYLES: Final = frozendict(
    {"danger": "red", "warning": "yellow", "note": "bold", "remark": "yellow", "problem": "red"}
)
_VERDICTS: Final = frozendict({Verdict.HOLDS: "green", Verdict.REFUSED: "red"})


def show(status: Status, console: Console) -> None:
    """Print the service, node and queue tables, followed by summary lines and problems."""
    if status.services:
        console.print(_service_table(status))
    if status.nodes:
        console.print(_node_table(status))
    if status.queues:
        console.print(_queue_table(status))
    if status.unknown:
        _print(console, "unknown", ", ".join(status.unknown), "yellow")
    for name, text in _facts(status):
        _print(console, name, text)
    show_drained(status.drained, console)
    _show_paused(status, console)
    for line in leak_lines(status.nodes):
        _print(console, "stuck", line, "yellow")
    serving = sum(not node.retiring for node in status.nodes)
    healthy = (
        "" if status.problems else f"{counted(serving, 'worker node')}, RabbitMQ {status.broker_version}"
    )
    show_findings(status.findings, healthy, console)


def show_failures(lines: list[str], since: str, console: Console) -> None:
    """Print the end of the live view: the five tasks that failed most ``since`` it started, and the time."""
    for line in lines[:5]:
        _print(console, "failing", line, "yellow")
    now = time.strftime("%H:%M:%S")
    _print(console, "updated", f"{now}; {len(lines)} task name(s) failed or were retried since {since}")


def _facts(status: Status) -> Iterator[tuple[str, str]]:
    yield from status.urls.items()
    for line in sizing_lines(status.nodes):
        yield "size", line
    if status.delayed:
        yield (
            "delayed",
            (
                f"{counted(status.delayed, 'task')} waiting for an ETA, a countdown, a retry,"
                " a key or a rate limit"
            ),
        )
    if status.failed:
        yield "kept", f"{counted(status.failed, 'failed task')} to retry or drop before `failed_max_days`"
    if status.store_master:
        yield "results", f"the master is on {status.store_master}"
    if status.certificates:
        yield "certs", status.certificates.line()
    if status.backup:
        age = datetime.now(UTC) - datetime.fromisoformat(status.backup)
        yield "backup", f"{duration(int(age.total_seconds()))} ago"
    elif status.certificates:  # private clusters have no certificates and need no backup
        yield "backup", "no backup has been made from this machine"


def _print(console: Console, label: str, text: str, style: str = "bold") -> None:
    """Print ``text`` after a styled ``label``. Brackets in ``text`` are not parsed as Rich markup."""
    console.print(Text.assemble((f"{label:9}", style), " ", text), soft_wrap=True)


def leak_lines(nodes: Iterable[NodeStatus]) -> list[str]:
    """Return a line for each worker node that has detected and repaired a leak.

    A leak is a message that was never acknowledged or rejected, or pool capacity that stayed reserved
    although no task was using it.
    """
    lines = []
    for node in nodes:
        messages, slots = node.stuck.get("messages", 0), node.stuck.get("slots", 0)
        if messages or slots:
            last = [
                f"{stuck_task['task']}[{stuck_task['id']}]" for stuck_task in node.stuck.get("last", ())[-1:]
            ]
            lines.append(
                f"{node.name} recovered {counted(messages, 'leaked message')}"
                f" and {counted(slots, 'leaked slot')}"
                f"{', most recently ' if last else ''}{''.join(last)}; see its log"
            )
    return lines


def sizing_lines(nodes: Iterable[NodeStatus]) -> Iterator[str]:
    """Yield a line for each autoscaling worker node: its concurrency, and when and why it last changed."""
    for node in nodes:
        sizing = node.sizing
        if sizing and not node.retiring:
            needs = f", needs {sizing['need']}" if sizing["need"] > node.concurrency else ""
            size = f"would be {sizing['size']} (dry run)" if sizing.get("dry_run") else node.concurrency
            yield (
                f"{node.name}: concurrency {size} (range {sizing['min']} to {sizing['max']}{needs})"
                f" for {duration(max(int(time.time() - sizing['since']), 0))}, because {sizing['why']}"
            )


def show_drained(marks: Iterable[DrainMark], console: Console) -> None:
    """Print each host that `host drain` took out of service, and the user who ran the command."""
    for mark in marks:
        _print(console, "drained", str(mark), "yellow")


def _show_paused(status: Status, console: Console) -> None:
    for pause in status.paused:  # not with `_print`, which would convert a command in the reason
        console.print(Text.assemble((f"{'paused':9}", "yellow"), f" {pause}"), soft_wrap=True)


def _service_table(status: Status) -> Table:
    table = new_table("Services", "service", "host", "state", "pid", "up", right=("pid", "up"))
    for service in status.services:
        table.add_row(
            service.name,
            service.host,
            _coloured(service.state, good=service.state in {"running", RETIRING}),
            str(service.pid or ""),
            duration(service.uptime),
        )
    return table


def _node_table(status: Status) -> Table:
    numbers = ("slots", "running", "done", "up")
    table = new_table(
        "Worker nodes", "node", "pool", "slots", "queues", "running", "done", "up", "state", right=numbers
    )
    for node in status.nodes:
        table.add_row(
            node.name,
            node.pool,
            _count(node.concurrency, known=node.answers),
            ", ".join(node.queues),
            _count(node.running, known=node.answers),
            _count(node.done, known=node.answers),
            duration(node.uptime) if node.answers else _UNKNOWN,
            _coloured(_node_state(node), good=not node.problem),
        )
    return table


def _node_state(node: NodeStatus) -> str:
    if node.retiring:
        return f"retiring as {node.celery_name}, {counted(node.running, 'task')} running"
    return node.problem or "ok"


def _queue_table(status: Status) -> Table:
    numbers = ("ready", "unacked", "consumers", "in/s", "out/s")
    table = new_table("Queues", "queue", "type", *numbers, right=numbers)
    for queue in status.queues:
        counts = (queue.ready, queue.unacknowledged, queue.consumers)
        rates = (f"{rate:.1f}" if queue.counted else "" for rate in (queue.in_rate, queue.out_rate))
        table.add_row(
            queue.name, queue.type, *(_count(count, known=queue.counted) for count in counts), *rates
        )
    return table


def _count(count: int, *, known: bool) -> str:
    return str(count) if known else _UNKNOWN


def _coloured(text: str, *, good: bool) -> str:
    return f"[green]{text}[/]" if good else f"[red]{text}[/]"


def show_secrets(cluster: Cluster, secrets: Iterable[Secret], console: Console) -> None:
    """Print a table of the app's secrets: name, source, services and last change, but not the value."""
    columns = ("secret", "value from", "services", "last changed")
    table = new_table(f"Secrets of the app on cluster {cluster.name}", *columns, whole=("last changed",))
    for secret in secrets:
        when = secret.since[:19].replace("T", " ") or "not deployed yet"
        everybody = len(secret.services) == 1 + len(cluster.worker_nodes)
        services = "scheduler, all worker nodes" if everybody else ", ".join(secret.services)
        table.add_row(secret.name, escape(secret.source), services, when)
    console.print(table)


def show_producers(cluster: Cluster, console: Console) -> None:
    """Print a table of the producers (the programs that may send tasks) and their permissions."""
    table = new_table(f"Producers of cluster {cluster.name}", "producer", "may send to", "permissions")
    for producer in cluster.all_producers:
        queues = "all queues" if set(producer.queues) == set(cluster.queues) else ", ".join(producer.queues)
        table.add_row(producer.name, queues, ", ".join(producer.permissions) or "none")
    console.print(table)


def brief(seconds: float) -> str:
    """Format ``seconds`` with sub-second precision if it is short, for example `96 ms`, `9.62 s` or `12m`."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    return f"{seconds:.3g} s" if seconds < 100 else duration(int(seconds))  # noqa: PLR2004 - three digits


def show_preflight(cluster: Cluster, hosts: dict[str, HostFacts], servers: Report, console: Console) -> None:
    """Print each host's groups, address, Python version and missing packages, then the servers' checks."""
    table = new_table(
        f"Hosts of cluster {cluster.name}", "host", "groups", "address", "Python", "machine", "to install"
    )
    for name, facts in hosts.items():
        missing = ", ".join(package for package, program in facts.programs.items() if not program)
        host = cluster.hosts[name]
        table.add_row(name, ", ".join(host.groups), host.address, facts.python, facts.machine, missing)
    console.print(table)
    show_guarantees(servers, console)
    if not servers.refused:
        unknown = sum(check.verdict is Verdict.UNKNOWN for check in servers.checks)
        outcome = f"no check failed, but {unknown} could not be made" if unknown else "all checks passed"
        _print(console, "ready", f"{outcome}; nothing was changed", "green")


def show_guarantees(servers: Report, console: Console) -> None:
    """Print what the cluster needs of its broker, then the guarantees, the best first."""
    if servers.budget:
        numbers = ("needed", "at peak", "limit")
        table = new_table("Budget on the broker", "resource", *numbers, right=numbers)
        for need in servers.budget:
            limit = "none reported" if need.limit is None else str(need.limit)
            table.add_row(need.resource, str(need.needed), str(need.peak), limit)
        console.print(table)
        console.print("Each producer, and each pool process that sends tasks, needs one more connection.")
    if servers.checks:
        table = new_table("Guarantees", "guarantee", "verdict", "evidence", whole=("guarantee", "verdict"))
        for check in sorted(servers.checks, key=lambda check: list(Verdict).index(check.verdict)):
            table.add_row(
                check.name, Text(check.verdict, _VERDICTS.get(check.verdict, "yellow")), Text(str(check))
            )
        console.print(table)


def show_certificates(expiry: dict[str, datetime], console: Console) -> None:
    """Print the expiry date of each host's certificate."""
    table = new_table("Certificates", "host", "expires")
    for name, date in expiry.items():
        table.add_row(name, f"{date:%Y-%m-%d}")
    console.print(table)


def show_releases(cluster: Cluster, releases: Iterable[KnownRelease], console: Console) -> None:
    """Print a table of the app's releases: when and by whom each was deployed, and the hosts that run it."""
    table = new_table(
        f"Releases of cluster {cluster.name}",
        "release",
        "when (UTC)",
        "how",
        "who",
        "tasks",
        "runs on",
        "source",
        right=("tasks",),
        whole=("release", "when (UTC)"),
    )
    for known in releases:
        entry = known.entry
        mark = f" ({entry.outcome})" if entry.outcome else ""
        table.add_row(
            f"{known.name}{' *' if known.current else ''}",
            entry.when[:16].replace("T", " "),
            f"{entry.how}{mark}",
            entry.who,
            str(len(entry.tasks)),
            named(known.hosts) or ("installed" if known.installed else "not installed"),
            escape(entry.source),
        )
    console.print(table)


def show_findings(findings: Iterable[Finding], healthy: str, console: Console) -> None:
    """Print each finding, with details if a doctor's rule made it, and then ``healthy`` if it is set."""
    for risk in sorted(findings, key=lambda finding: list(_STYLES).index(finding.severity)):
        _print(console, risk.severity, risk.what if risk.rule else str(risk), _STYLES[risk.severity])
        for label in ("seen", "fix", "source") if risk.rule else ():
            _print(console, f"  {label}", getattr(risk, label), "dim")
    if healthy:
        _print(console, "healthy", healthy, "green")


def show_probes(probes: Probes, console: Console) -> None:
    """Print how long each worker node took to answer a health check task on each of its queues."""
    table = new_table("Probe tasks", "queue", "node", "answer", right=("answer",))
    for queue, answers in probes.answers.items():
        for node, milliseconds in sorted(answers.items()):
            table.add_row(queue, node, f"{milliseconds:.0f} ms")
        for node in probes.busy.get(queue, ()):
            table.add_row(queue, node, "busy with tasks")
        for node in probes.paused.get(queue, ()):
            table.add_row(queue, node, "paused")
        for node in probes.missing.get(queue, ()):
            table.add_row(queue, node, "[red]none[/]")
    console.print(table)


def show_deployed(cluster: Cluster, deployed: Deployed, console: Console) -> None:
    """Print the deployed worker nodes, the cluster's URLs and suggested next commands."""
    show_guarantees(deployed.servers, console)
    table = new_table(
        f"Cluster {cluster.name}", "node", "pool", "slots", "queues", "test task took", right=("slots",)
    )
    for node in (node for node in deployed.nodes if not node.retiring):
        answers = _answers(deployed.probes, node)
        if node.name.partition("@")[0] in cluster.external:
            answers = node.problem or "external"
        table.add_row(node.name, node.pool, str(node.concurrency), ", ".join(node.queues), answers)
    console.print(table)
    changes = counted(deployed.changes, "change") if deployed.changes else "no change"
    summary = f"{changes}, {deployed.seconds:.0f} s, release {deployed.release}"
    show_up(cluster, summary, console)


def _answers(probes: Probes, node: NodeStatus) -> str:
    """Return the range of the node's probe times, and the number of its queues that ran no probe."""
    times = []
    skipped: Counter[str] = Counter()
    for queue in node.queues:
        if (milliseconds := probes.answers.get(queue, {}).get(node.name)) is not None:
            times.append(round(milliseconds))
        else:
            skipped["paused" if queue in probes.paused else "busy with tasks"] += 1
    parts = [f"{counted(number, 'queue')} {reason}" for reason, number in skipped.items()]
    if times:
        fastest, slowest = min(times), max(times)
        parts.insert(0, f"{fastest} ms" if fastest == slowest else f"{fastest} to {slowest} ms")
    return ", ".join(parts)


def page_links(cluster: Cluster) -> dict[str, str]:
    """Return how to open each web UI from this machine, by name: its URL, or a command behind a bastion."""
    if cluster.on_hosts and host_ssh.proxied(cluster, cluster.group("monitors")):
        return {"flower": f"run `{cluster.command('flower')}`, which forwards the pages through the bastion"}
    return urls.pages(cluster)


def show_up(cluster: Cluster, summary: str, console: Console) -> None:
    """Print the URLs, a deployment's ``summary`` and next commands."""
    for name, url in page_links(cluster).items():
        _print(console, name, url)
    _print(console, "up", summary, "green")
    show_next(cluster, console)


def show_next(cluster: Cluster, console: Console) -> None:
    """Print suggested commands after a deployment."""
    # Check the task list, not the app name: a user's app may also be called tasks.app:app.
    tasks = ClusterFile.load(cluster.state_dir / "client.json").tasks
    sample = (_SAMPLE, "[1, 2]") if _SAMPLE in tasks else ("--list",) if tasks else ("TASK",)
    console.print(
        f"next      {cluster.command('submit', *sample)}", markup=False, highlight=False, soft_wrap=True
    )
    line = f"          {cluster.command('flower')}; {cluster.command('status')}"
    for name in cluster.exported:  # a deployment cannot update them
        line += f"\n          if {name} is new or has changed: {cluster.export_command(name)}"
    if cluster.root == resources.KIT and not shutil.which("clusterkit"):
        line += "\n          in this clone, type ./clusterkit"
    console.print(line, markup=False, highlight=False, soft_wrap=True)
