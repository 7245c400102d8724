"""Generate docs/reference/ from the code: `make reference`. A test fails if the files are out of date."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from clusterkit.entry import make
from clusterkit.ops.common import errors as ops_errors
from clusterkit.ops.config import network, result_acl, topology
from clusterkit.ops.health.doctor.doctor import RULES
from clusterkit.ops.inventory import loader, schema
from clusterkit.ops.inventory.app_variables import AppSecret
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.inventory.model import (
    PORT_OFFSETS,
    STANDARD_PORTS,
    Alerts,
    Ports,
    Producer,
    QueueSettings,
    Settings,
    Sizes,
    WorkerNode,
)
from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.inventory.model.settings import HostSource
from clusterkit.runtime import errors as runtime_errors
from clusterkit.runtime.contract import counters
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.monitor.catalogue.model import ENTRIES, Entry
from clusterkit.runtime.monitor.metrics import METRICS
from clusterkit.runtime.release.checks import rules
from tests.tools import apipage, settingstable

if TYPE_CHECKING:
    from pydantic import BaseModel

    from clusterkit.ops.inventory.model import Cluster

ROOT = Path(__file__).resolve().parents[2]
FOLDER = Path("docs") / "reference"


def documents() -> dict[Path, str]:
    """Return the text of each generated reference page, keyed by its path in the repository."""
    return {
        FOLDER / "api.md": apipage.document(),
        FOLDER / "celery-settings.md": settingstable.document(),
        FOLDER / "cli.md": _cli(),
        FOLDER / "doctor.md": _doctor(),
        FOLDER / "exit-codes.md": _exit_codes(),
        FOLDER / "findings.md": _findings(),
        FOLDER / "inventory.md": _inventory(),
        FOLDER / "metrics.md": _metrics(),
        FOLDER / "permissions.md": _permissions(),
        FOLDER / "ports.md": ports(),
        **schema.documents(FOLDER),
    }


#: Omitted from each command: the options that the introduction explains.
_UNLISTED = {"CLUSTER", "JSON"}
_CLI = """\
# Commands

Most commands take `--cluster NAME` to select the cluster, and `--json` to print JSON. `--help` also gives
examples. See also [exit codes](exit-codes.md).

Without `--cluster`, a command uses `$CLUSTER` and says so in its first line, or else the cluster `local`.
`cluster destroy`, `broker remove`, `repair` and `failed drop` delete data, so they need `--cluster` for a
cluster on hosts, or for one on existing servers other than `local`. No variable can replace `--yes`.

`clusterkit up`, `clusterkit status` and `clusterkit logs` are short for `clusterkit cluster up` and so on.

Arguments in brackets are optional, and so are options unless they follow the command.
"""


def _cli() -> str:
    sections = []
    for target, command in sorted(make.targets().items(), key=lambda item: "-" not in item[0]):
        usage, items = ["clusterkit", *target.split("-", 1)], []
        heading = f"## `{' '.join(usage[1:])}`"
        for variable, parameter in zip(make.variables(command).values(), command.params, strict=True):
            if variable.required:
                usage += [*variable.words, variable.name]
            elif not variable.words:
                usage.append(f"[{variable.name}]")
            if variable.name not in _UNLISTED:
                items.append(_option(variable, parameter))
        summary = f"`{' '.join(usage)}`: {command.get_short_help_str(200)}"
        sections += [heading, summary, "\n".join(items)]
    return "\n\n".join([_CLI.strip(), *filter(None, sections)]) + "\n"


def _option(variable: make.Variable, parameter: Any) -> str:
    """Return the list item for an option or an argument, with the explanation that `--help` gives."""
    if not variable.help:
        raise ValueError(f"{parameter.name} has no help text")
    has_default = type(parameter.default) in {int, float, str} and parameter.default
    default = (
        f" Default: `{str(parameter.default).removesuffix('.0')}`."
        if has_default and parameter.show_default
        else ""
    )
    return f"- `{'/'.join(variable.words) or variable.name}`: {_one_line(variable.help)}{default}"


_INVENTORY = """\
# Inventory

A cluster is an Ansible inventory directory, `deploy/clusters/<name>/`. Its `hosts.yml` defines the groups
`brokers`, `results`, `workers`, `schedulers` and `monitors`. Its `group_vars/all.yml` takes the keys below.
An unknown key is an error. Editors can use the JSON Schemas of the [settings](settings.schema.json) and the
[hosts](hosts.schema.json).

The project root is the folder with `deploy/clusters/`. "Requires systemd" means that a key works only with
`service_backend: systemd`, and likewise for "Requires supervisor". An empty default means that the key is
unset, or that its description gives the default.
"""
_PERMISSIONS = """\
# Permissions

Each kind of process has its own user, with minimal permissions, on RabbitMQ and on the result store.

The patterns are RabbitMQ's regular expressions for the names of queues and exchanges. They are shown for the
default cluster, whose queues are `default`, `cpu` and `io`. Tasks are published to the exchange `celery`, and
delayed tasks to `celery_delayed_27`. Names that end in `pidbox` carry control commands, and `celeryev`
carries events. Producers and the scheduler announce their tasks on `clusterkit.sent`.
The "routing keys" rows are topic permissions; the pattern `(?!)` matches no key.

A cluster named `shop` has the virtual host `shop`, and the names of its RabbitMQ users start with `shop.`, as
in `shop.worker`. A cluster whose vault records no virtual host has `/`, and names without a
prefix. A deployment removes other users' permissions in that virtual host, and changes no other virtual host.

Every cluster has two built-in producers, `client` and `revoker`, for scripts on the machine from which you
deploy. Each [producer](../howto/producers.md) that you add to the inventory gets the user `producer-<name>`.
That user has the permissions of the user `producer`, limited to its own queues. With `revoke: true`, it has
those of the user `revoker` instead. With `inspect: true`, it may also use the routing key
`clusterkit:inspect`, and bind queues that RabbitMQ names (`amq.gen-...`) to the exchange
`clusterkit.replies`.

The inventory's `app_queues` and `app_exchanges` add those names to all three patterns of `worker`,
`scheduler` and each producer with `app_queues: true`.

Each [external node](../howto/external-workers.md) gets the user `node-<name>`, with the permissions of
`worker` or `scheduler`, and the RabbitMQ user `scaler-<name>`, which can only read the HTTP API. Unlike
`worker`, it may consume only its own queues, and may declare, bind or delete no task queue or delay queue.
"""


_EXIT_CODES = """\
# Exit codes

The `clusterkit` command and the scripts in `clients/` exit with 0 on success. On an unexpected error, they
print a traceback and exit with 1. The table lists all other codes. `make` itself exits with 2 on any failure,
and prints the command's exit code on its last line, such as `Error 7`.

| code | exception | meaning |
| --- | --- | --- |
"""


def errors() -> dict[int, type[ClusterkitError]]:
    """Return clusterkit's exception classes, keyed and sorted by the exit code that each one causes."""
    kinds = {
        kind.exit_code: kind
        for module in (runtime_errors, ops_errors)
        for kind in vars(module).values()
        if isinstance(kind, type) and issubclass(kind, ClusterkitError) and "exit_code" in vars(kind)
    }
    return {code: kinds[code] for code in sorted(kinds) if kinds[code] is not ClusterkitError}


def _exit_codes() -> str:
    rows = [
        f"| {code} | `{kind.__name__}` | {_one_line((kind.__doc__ or '').splitlines()[0])} |"
        for code, kind in errors().items()
    ]
    return _EXIT_CODES + "\n".join(rows) + "\n"


_DOCTOR = """\
# Problems and doctor rules

## Problems

[`clusterkit status`](../howto/operate.md#health-checks) reports these problems and remarks. Flower and the
metric `clusterkit_problem` have those that show in the broker or the result store. A remark leaves the
cluster healthy. A symptom is listed under its cause, or else with `cause unknown` and the log to read.

In `status --json`, each item of `findings` has an `id`, a `subject`, its `symptoms` and a `remedy`. The first
item is the one to act on. The remedy's `kind` is one of these:

| kind | meaning |
| --- | --- |
| `run`, `repair` | Run its `arguments` unchanged. A repair chooses whose data wins. |
| `heals` | The cluster recovers without a command. |
| `edit` | Change the inventory's `key`, and deploy. |
| `manual` | Follow its `advice`. |

| id | severity | condition | remedy | explains | alerts |
| --- | --- | --- | --- | --- | --- |
{problems}

## Doctor rules

[`clusterkit cluster doctor`](../howto/operate.md#check-for-risks) runs these rules to find risks.
The severity `danger` means that tasks or results can be lost, or that a task can never finish. `warning`
means that tasks can be delayed, run twice or stop. `note` marks a risk that may be intentional. The source
column names the documentation or test that each rule is based on.

Settings such as `stop_timeout` are [inventory keys](inventory.md).

| rule | severity | check | source |
| --- | --- | --- | --- |
"""


def _problem(entry: Entry) -> str:
    names = dict.fromkeys(alert.name for alert in entry.alerts)
    links = (f"[{name.removeprefix('Clusterkit')}](../howto/alerts.md#{name.lower()})" for name in names)
    cells = (
        f"`{entry.id}`",
        entry.severity if entry.condition else "alert only",
        _one_line(entry.summary),
        ", ".join(kind.__name__.lower() for kind in entry.remedies),
        ", ".join(f"`{name}`" for name in entry.explains),
        ", ".join(links) or f"None. {entry.no_alert}".strip(),
    )
    return f"| {' | '.join(cells)} |"


def _doctor() -> str:
    rows = [
        f"| `{rule.name}` | {rule.severity} | {_one_line(rule.summary)} | {rule.source} |" for rule in RULES
    ]
    entries = sorted(ENTRIES.values(), key=lambda entry: (entry.area, entry.id))
    return _DOCTOR.format(problems="\n".join(map(_problem, entries))) + "\n".join(rows) + "\n"


def _inventory() -> str:
    parts = [
        _INVENTORY,
        "## Keys of `group_vars/all.yml`\n",
        _table(Settings),
        "\n## Keys of each `worker_nodes` entry\n",
        _table(WorkerNode),
        "\n## Keys of a `concurrency` range\n",
        "If `concurrency` is a range, the worker node [scales itself](../howto/queues.md) within it.\n",
        _table(Sizes),
        "\n## Keys of each `secrets` entry\n",
        "Set one of `file`, `variable` and `command`. The secret is read again on every deployment.\n",
        _table(AppSecret),
        "\n## Keys of `hosts_from`\n",
        "See [your own Ansible inventory](../howto/hosts.md#use-your-own-ansible-inventory).\n",
        _table(HostSource),
        "\n## Keys of `hooks`\n",
        _table(Hooks),
        "\n## Keys of `canary`\n",
        _table(Canary),
        "\n## Keys of each `queues` entry\n",
        _table(QueueSettings),
        "\n## Keys of each `producers` entry\n",
        "See [producers](../howto/producers.md).\n",
        _table(Producer),
        "\n## Keys of `alerts`\n",
        "See [alerts](../howto/alerts.md).\n",
        _table(Alerts),
        "\n## Keys of `ports`\n",
        _table(Ports),
        "\nSee [ports](ports.md) for the firewall rules.",
    ]
    return "\n".join(parts) + "\n"


def _table(model: type[BaseModel]) -> str:
    rows = ["| key | default | meaning |", "| --- | --- | --- |"]
    texts = schema.descriptions(model)
    rows += [
        f"| `{name}` | {_default(model, name)} | {_one_line(texts[name])} |" for name in model.model_fields
    ]
    return "\n".join(rows)


def _default(model: type[BaseModel], name: str) -> str:
    if model is Ports:
        return f"`port_base` + {PORT_OFFSETS[name]}"
    field = model.model_fields[name]
    if field.is_required():
        return "" if field.annotation is Ports else "required"  # the loader fills in the ports
    return "" if field.default in (None, "", (), {}) else f"`{field.default}`"


def _one_line(text: str | None) -> str:
    return " ".join((text or "").split()).replace("|", "\\|")


_METRICS = f"""\
# Metrics

The cluster [exports these metrics to Prometheus](../howto/alerts.md). Times are in seconds.

- The `node` label names a worker node as `name@host`, such as `cpu@h4`.
- The `worker` label names the process that currently runs a node. During a deployment, a node's old and new
  worker run side by side, for example as `cpu@h4` and `cpu.b@h4`. The new worker's counters start at 0.
  To get one rate per node, use `sum by (node) (rate(clusterkit_tasks_started_total[5m]))`.
- The `task` label is the task name. A worker tracks up to {counters.MAX_NAMES} task names, and counts all
  further tasks under `task="{counters.OTHER}"`. If the app stays within that limit, each task's
  counters are exported as 0 before the task first runs.
- Each worker reports its metrics every {counters.INTERVAL:.0f} s. After a worker exits, its last counter
  values are exported for another {counters.KEPT} s.
- An autoscaling worker is one whose `concurrency` is a [range](inventory.md#keys-of-a-concurrency-range).
- Histogram buckets have the upper bounds {", ".join(f"{bound:g}" for bound in counters.BOUNDS)} s.

| metric | type | labels | meaning |
| --- | --- | --- | --- |
"""


def _metrics() -> str:
    rows = [
        f"| `{name}` | {metric.kind} | {', '.join(metric.labels)} | {metric.help} |"
        for name, metric in METRICS.items()
    ]
    return _METRICS + "\n".join(rows) + "\n"


def _permissions() -> str:
    cluster = loader.load("local", ROOT)
    parts = [_PERMISSIONS.rstrip()]
    for user in topology.matrix(cluster):
        rows = [
            f"## RabbitMQ user `{user.role}`\n\n{user.purpose}.\n",
            "| permission | pattern |",
            "| --- | --- |",
            f"| tags | {', '.join(user.tags) or 'none'} |",
            f"| configure | {_expression(user.configure)} |",
            f"| write | {_expression(user.write)} |",
            f"| read | {_expression(user.read)} |",
        ]
        rows += [
            f"| routing keys on `{exchange}` | {_expression(key)} |"
            for exchange, key in user.routing_keys.items()
        ]
        parts.append("\n".join(rows))
    parts.append(_result_store(cluster))
    return "\n\n".join(parts) + "\n"


_RESULT_STORE = """\
## Result store users

The rules use the `ACL SETUSER` syntax of Valkey and Redis. Parentheses enclose a selector, whose commands are
allowed only on the selector's own keys and channels. The last column applies to Sentinel, the service that
manages the result store's failover. The user `default` is disabled.

| user | purpose | server rules | Sentinel rules |
| --- | --- | --- | --- |
"""


def _result_store(cluster: Cluster) -> str:
    return _RESULT_STORE + "\n".join(
        f"| {user.role} | {user.purpose} | {_expression(user.rules)} | {_expression(user.sentinel or None)} |"
        for user in result_acl.matrix(cluster)
    )


def _expression(value: str | None) -> str:
    return "none" if value in {None, "^$"} else f"`{str(value).replace('|', chr(92) + '|')}`"


_PORTS: Final = """\
# Ports

This page lists the TCP ports of a cluster. A cluster on servers (`service_backend: systemd`) uses the ports
in the "with systemd" column. An nftables firewall on each host accepts new connections to these ports only
from the host itself and from the sources under "open to". The firewall does not filter other ports. Set
`firewall: false` in the inventory to disable the firewall.

A single-machine cluster (`service_backend: supervisor`) listens on loopback and has no firewall. Its ports
are the inventory's `port_base` (default 24000) plus the offset in the "with supervisor" column; for example,
AMQP uses port 24672. An empty cell means that such a cluster does not use the port.

`brokers`, `results`, `workers`, `schedulers` and `monitors` are the inventory's host groups. The result store
is the Valkey or Redis result backend, and Sentinel manages its failover. Client networks and worker networks
are the inventory's `client_networks` and `worker_networks`. A control machine is where an operator or a CI
job runs commands; see [operator networks](../howto/hosts.md#operator-networks).

Generated by `make reference` from the same data as the firewall rules.

| name | with systemd | with supervisor | service | runs on | open to |
| --- | --- | --- | --- | --- | --- |
"""
_WORDS: Final[dict[network.Source, str]] = {
    "clients": "client networks",
    "external": "worker networks",
    "control": "control machine",
}


def ports() -> str:
    """Return the ports reference page as Markdown."""
    return _PORTS + "".join(f"| {' | '.join(row)} |\n" for row in _port_rows())


def _port_rows() -> Iterator[tuple[str, ...]]:
    for name, port in network.PORTS.items():
        private = "" if port.needs else f"+ {PORT_OFFSETS[name]}"
        sources = ", ".join(_WORDS.get(source, source) for source in port.sources)
        yield (
            f"`{name}`",
            str(STANDARD_PORTS[name]),
            private,
            port.service,
            port.group,
            sources or "loopback only",
        )


_FINDINGS: Final = """\
# Findings

[`clusterkit check`](../howto/bring-your-own-app.md), every deployment and `clusterkit-worker check`
report these findings.
An *error* stops a deployment, a *warning* needs your decision, and an *info* describes a difference from
stock Celery. The inventory's `accepted_findings` takes the id of any warning or info, and of the errors that
say so. `make reference` generates this page from `deploy/clusterkit/runtime/release/checks/rules/`.
"""


def _findings() -> str:
    """Return the Markdown text of docs/reference/findings.md."""

    def labelled(label: str, text: str) -> str:
        line = f"**{label}:** " + text.replace("*", "\\*") + "."
        return textwrap.fill(line, 120, break_long_words=False, break_on_hyphens=False)

    parts, severity = [_FINDINGS.rstrip()], ""
    for rule in rules.every():
        if rule.severity != severity:
            severity = rule.severity
            parts.append(f"## {severity.capitalize()}s")
        note = " This error can be accepted." if severity == "error" and rule.acceptable else ""
        parts += [f"### `{rule.id}`", labelled("Finding", rule.title), rule.explanation + note]
        parts.append(labelled("Fix", rule.fix))
    return "\n\n".join(parts) + "\n"


def main() -> None:
    """Write the reference documents and print their paths."""
    for path, text in documents().items():
        (ROOT / path).parent.mkdir(parents=True, exist_ok=True)
        (ROOT / path).write_text(text, encoding="utf-8")
        sys.stdout.write(f"{path}\n")


if __name__ == "__main__":
    main()
