"""Writes the reference documents from what the kit itself reads: ``python -m clusterkit.ops.cli.reference``.

A test fails while a document differs from what this writes, so they cannot drift.
"""

from __future__ import annotations

import re
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, get_args, get_origin

from clusterkit.ops.cli import make
from clusterkit.ops.common import errors as ops_errors
from clusterkit.ops.config import network, result_acl, topology
from clusterkit.ops.doctor.doctor import RULES
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.app_variables import SecretSource
from clusterkit.ops.inventory.autoscale import Autoscale
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.inventory.model import (
    PORT_OFFSETS,
    Alerts,
    Ports,
    Producer,
    QueueSettings,
    Settings,
    Sizes,
    WorkerNode,
)
from clusterkit.runtime import errors as runtime_errors
from clusterkit.runtime._config import counters
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.services.metrics import METRICS

if TYPE_CHECKING:
    from pydantic import BaseModel
    from pydantic.fields import FieldInfo

    from clusterkit.ops.inventory.model import Cluster

ROOT = Path(__file__).resolve().parents[4]
FOLDER = Path("docs") / "reference"


def documents() -> dict[Path, str]:
    """Return each reference document's path, relative to the checkout, and its text."""
    return {
        FOLDER / "doctor.md": _doctor(),
        FOLDER / "exit-codes.md": _exit_codes(),
        FOLDER / "inventory.md": _inventory(),
        FOLDER / "metrics.md": _metrics(),
        FOLDER / "permissions.md": _permissions(),
        FOLDER / "ports.md": network.document(),
        FOLDER / "targets.txt": _targets(),
    }


_TARGETS = """\
usage: make TARGET [VARIABLE=value ...]

Everyday targets
  cluster-up        Deploy or update the cluster, then run a health check.
  dev               Run the workers from your source folder; restart them on every save.
  submit            Submit a task and print its result: TASK=name ARGS='[30]', or LIST=yes.
  flower            Show Flower's address and where its password is.
  cluster-status    Show services, worker nodes, queues and problems.
  cluster-logs      Show the services' logs; FOLLOW=yes follows them.
  cluster-release   Roll out a new version of the app, one canary host first.
  cluster-rollback  Return to the previous release.
  dlq-list          List the tasks that no worker could run (dead letters).
  cluster-down      Stop the cluster and keep its data.
  cluster-destroy   Stop the cluster and delete its data.
  test              Run the kit's unit tests and its tests on a local cluster.

CLUSTER= names the cluster (default: local), and can also be set in the environment. JSON=yes prints JSON.
`make help` lists all targets with their variables.
"""
#: Named once for all targets.
_EVERYWHERE = {"CLUSTER", "JSON"}
_TITLES = {
    "cluster": "Clusters",
    "broker": "Brokers",
    "dlq": "Dead letters",
    "queue": "Queues",
    "secrets": "Secrets",
    "producer": "Producers",
    "lab": "Lab",
    "compose": "Compose",
    "": "Tasks and tools",
}


def _targets() -> str:
    """Return what `make help` prints; `make` alone stops after the line that names `make help`."""
    rooms: dict[str, list[str]] = {title: [] for title in _TITLES}
    for target, command in make.targets().items():
        lines = rooms[target.rpartition("-")[0]]
        lines.append(f"  {target:18}{command.get_short_help_str(200)}")
        for variable in make.variables(command).values():
            if variable.name not in _EVERYWHERE:
                text = textwrap.wrap(_one_line(variable.help).rstrip("."), 68)
                lines.append(f"{'':20}{_signature(variable):22}{text[0]}")
                lines += [f"{'':42}{line}" for line in text[1:]]
    own = re.findall(r"^([a-z-]+):.* ## (.+)$", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
    parts = [_TARGETS, *("\n".join([f"{_TITLES[room]}", *lines, ""]) for room, lines in rooms.items())]
    return "\n".join([*parts, "Work on the kit", *(f"  {name:18}{text}" for name, text in own), ""])


def _signature(variable: make.Variable) -> str:
    if variable.needed:
        return f"{variable.name}=..."
    if variable.is_yes_or_no:
        return f"{variable.name}={'yes' if variable.default else 'no'}"
    default = variable.default
    return f"{variable.name}={f'{default:g}' if isinstance(default, float) else default or ''}"


_INVENTORY = """\
# Inventory

A cluster is an Ansible inventory directory: `deploy/clusters/<name>/` with `hosts.yml` (groups `brokers`,
`results`, `workers`, `schedulers`, `monitors`) and `group_vars/all.yml` with the keys below. A key that is
not listed is refused, with the one that was probably meant.

Generated from the model the kit reads inventories with: `make reference`.
"""
_PERMISSIONS = """\
# Permissions

Who may do what at the broker, and below at the result store. One RabbitMQ user per role, each with the
narrowest rights that work; here for the queues of the cluster `local`.
`tests/integration/test_permissions.py` tries both sides of each against a broker.

A [producer](../howto/producers.md) of the inventory is the user `producer-<name>`. It has the rights of
`producer` or `revoker`, for its own queues.

Generated from what is deployed: `make reference`.
"""


_EXIT_CODES = """\
# Exit codes

What `clusterkit` and the scripts in `clients/` end with. 0 is success; 1 is an unexpected error, printed
with its traceback. Every other code stands for one kind of error.

`make` itself ends with 2 whatever failed; its last line has the code, such as `Error 7`.

Generated from the error classes: `make reference`.

| code | name | meaning |
| --- | --- | --- |
"""


def errors() -> dict[int, type[ClusterkitError]]:
    """Return exit code -> the class of errors that has it, in ascending order."""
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
# Rules of the doctor

What `make cluster-doctor` looks for ([how to use it](../howto/doctor.md)). The source says how a
rule is known.

Generated from the rules: `make reference`.

| rule | severity | what it finds | source |
| --- | --- | --- | --- |
"""


def _doctor() -> str:
    rows = [f"| `{one.name}` | {one.severity} | {_one_line(one.says)} | {one.source} |" for one in RULES]
    return _DOCTOR + "\n".join(rows) + "\n"


def _inventory() -> str:
    parts = [
        _INVENTORY,
        "## Keys of `group_vars/all.yml`\n",
        _table(Settings),
        "\n## Each of `worker_nodes`\n",
        _table(WorkerNode),
        "\n## A `concurrency` with bounds\n",
        "How a node sizes itself: [scale](../howto/scale.md#a-node-that-sizes-itself).\n",
        _table(Sizes),
        "\n## Each of `secrets`\n",
        "Just one of these keys; each value is read anew at every deployment.\n",
        _table(SecretSource),
        "\n## Keys of `hooks`\n",
        _table(Hooks),
        "\n## Keys of `autoscale`\n",
        "How hosts come and go: [autoscale](../howto/autoscale.md).\n",
        _table(Autoscale),
        "\n## Each of `queues`\n",
        _table(QueueSettings),
        "\n## Each of `producers`\n",
        "How to use one: [producers](../howto/producers.md).\n",
        _table(Producer),
        "\n## Keys of `alerts`\n",
        "How to get them: [alerts](../howto/alerts.md#who-gets-them).\n",
        _table(Alerts),
        "\n## Each of `ports`\n",
        _table(Ports),
        "\nWho may connect to which: [ports](ports.md).",
    ]
    return "\n".join(parts) + "\n"


def _table(model: type[BaseModel]) -> str:
    rows = ["| key | default | meaning |", "| --- | --- | --- |"]
    rows += [
        f"| `{name}` | {_default(model, name)} | {_one_line(field.description)} |"
        for name, field in model.model_fields.items()
    ]
    return "\n".join(rows)


def _default(model: type[BaseModel], name: str) -> str:
    if model is Ports:
        return f"`port_base` + {PORT_OFFSETS[name]}"
    field = model.model_fields[name]
    if field.is_required() or field.default in ((), {}):
        return "" if not field.is_required() or _filled_in(field) else "required"
    return "" if field.default is None else f"`{field.default}`"


def _filled_in(field: FieldInfo) -> bool:
    return field.annotation is Ports or Ports in get_args(get_origin(field.annotation) and field.annotation)


def _one_line(text: str | None) -> str:
    return " ".join((text or "").split()).replace("|", "\\|")


_METRICS = f"""\
# Metrics

What the kit tells Prometheus ([how to get it](../howto/metrics.md)). Times are in seconds.

- `node` is a worker node of the inventory, such as `cpu@h4`, and `worker` what runs it, by Celery's name.
  While a node is replaced it has two, and the new one counts from 0: add up what `rate()` gives.
- `task` is the task's name. A worker counts {counters.MOST_NAMES} by name, and all others as `{counters.OTHER}`.
  If the app has no more than that, all are there from the start, with 0.
- Workers report every {counters.INTERVAL:.0f} s. A report is kept for {counters.KEPT} s, also when one has ended.
- Buckets of histograms end at {", ".join(f"{end:g}" for end in counters.BOUNDS)} s.

Generated from the code that makes them: `make reference`.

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
    for rights in topology.matrix(cluster):
        rows = [
            f"## {rights.role}\n\n{rights.purpose}.\n",
            "| right | names |",
            "| --- | --- |",
            f"| tags | {', '.join(rights.tags) or 'none'} |",
        ]
        rows += [
            f"| {name} | {_expression(value)} |"
            for name, value in (
                ("configure", rights.configure),
                ("write", rights.write),
                ("read", rights.read),
            )
        ]
        rows += [
            f"| routing keys at `{exchange}` | {_expression(key)} |"
            for exchange, key in rights.routing_keys.items()
        ]
        parts.append("\n".join(rows))
    parts.append(_result_store(cluster))
    return "\n\n".join(parts) + "\n"


_RESULT_STORE = """\
# Who may do what at the result store

In the words of Valkey's and Redis's `ACL SETUSER`; a pair of parentheses has keys and commands of its own.
The user `default`, as whom every connection starts, is off.

| user | purpose | at the servers | at Sentinel |
| --- | --- | --- | --- |
"""


def _result_store(cluster: Cluster) -> str:
    return _RESULT_STORE + "\n".join(
        f"| {one.role} | {one.purpose} | {_expression(one.rules)} | {_expression(one.sentinel or None)} |"
        for one in result_acl.matrix(cluster)
    )


def _expression(value: str | None) -> str:
    return "none" if value in {None, "^$"} else f"`{str(value).replace('|', chr(92) + '|')}`"


def main() -> None:
    """Write the documents."""
    for path, text in documents().items():
        (ROOT / path).parent.mkdir(parents=True, exist_ok=True)
        (ROOT / path).write_text(text, encoding="utf-8")
        sys.stdout.write(f"{path}\n")


if __name__ == "__main__":
    main()
