"""Measure the CPU time and duration of deployments by number of hosts: `make bench-deploy`."""

from __future__ import annotations

import argparse
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import yaml
from rich.console import Console

from clusterkit.extras.lab.plan import GENERATED
from clusterkit.ops.cli.options import ROOT
from clusterkit.ops.common.tables import new_table
from tests.benchmarks import machine, report
from tests.benchmarks.processes import MeasureError

_LAB: Final = "bench-deploy"
_INVENTORY: Final = ROOT / "deploy" / "clusters" / _LAB


@dataclass(frozen=True)
class Cost:
    """The cost of one command, in seconds."""

    cpu: float
    """User and system time on the control machine, with child processes."""
    wall: float


#: Number of hosts -> step -> its cost.
Costs = dict[int, dict[str, Cost]]


def main() -> None:
    """Measure a lab of each requested size and print the results."""
    parser = argparse.ArgumentParser(prog="make bench-deploy", description=__doc__)
    parser.add_argument("hosts", nargs="*", type=int, default=[4, 16])
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    parser.add_argument(
        "--write", action="store_true", help="update its table in docs/performance.md, if any"
    )
    options = parser.parse_args()
    console, errors = Console(), Console(stderr=True)
    found: Costs = {}
    try:
        if options.write:
            machine.refuse_changed(ROOT)
        for count in options.hosts:
            errors.print(f"{count} hosts", highlight=False)
            found[count] = measure(count)
    except MeasureError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    if options.write:
        write(found)
    if options.json:
        plain = {
            count: {step: asdict(measured) for step, measured in steps.items()}
            for count, steps in found.items()
        }
        console.print_json(json.dumps(plain))
        return
    heading, *rows = _rows(found)
    table = new_table("CPU seconds on the control machine (duration)", *heading, right=tuple(heading[1:]))
    for row in rows:
        table.add_row(*row)
    console.print(table)


def measure(count: int) -> dict[str, Cost]:
    """Create a lab of ``count`` hosts, deploy and change its cluster, and delete the lab.

    Raises:
        MeasureError: A command failed.
    """
    _run("lab", "destroy")
    try:
        with tempfile.TemporaryDirectory() as folder:
            return _steps(count, Path(folder))
    finally:
        _run("lab", "destroy")


def _steps(count: int, source: Path) -> dict[str, Cost]:
    shutil.copytree(ROOT / "tasks", source, dirs_exist_ok=True)
    _run("lab", "up", "--hosts", str(count))
    settings = _INVENTORY / "group_vars" / "all.yml"
    settings.write_text(settings.read_text().replace("app_source: tasks", f"app_source: {source}"))
    found = {
        "`cluster up` on blank hosts": _run("cluster", "up"),
        "`cluster up --full`, nothing to change": _run("cluster", "up", "--full"),
        "`cluster up`, nothing to change": _run("cluster", "up"),
    }
    settings.write_text(settings.read_text() + "environment: {ADDED: variable}\n")
    found["`cluster up`, one more variable"] = _run("cluster", "up")
    hosts = _INVENTORY / "hosts.yml"
    before = hosts.read_text()
    _add_worker_host(count + 1)
    found["`cluster up`, one more worker host"] = _run("cluster", "up")
    _run("lab", "destroy", "--host", f"h{count + 1}")
    hosts.write_text(before)
    with (source / "tasks" / "text.py").open("a") as file:
        file.write("# changed\n")
    found["`cluster release`, one changed line"] = _run("cluster", "release")
    return found


def _add_worker_host(number: int) -> None:
    """Add a host that is only a worker. A small lab would give its new host other groups too."""
    file = _INVENTORY / "hosts.yml"
    groups = yaml.safe_load(file.read_text())["all"]["children"]
    groups["workers"]["hosts"][f"h{number}"] = {}
    _run("lab", "up", "--hosts", str(number))
    inventory = yaml.safe_load(file.read_text())
    inventory["all"]["children"] = groups
    file.write_text(f"{GENERATED}\n{yaml.safe_dump(inventory)}")


def _run(noun: str, *arguments: str) -> Cost:
    def used() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return children.ru_utime + children.ru_stime

    command = [str(ROOT / "clusterkit"), noun, *arguments]
    environment = {**os.environ, "CLUSTER": _LAB, "LAB": _LAB}
    cpu, start = used(), time.monotonic()
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=1_200, check=False
    )
    if done.returncode:
        raise MeasureError(f"{' '.join(command)} failed:\n{done.stdout}\n{done.stderr}")
    return Cost(used() - cpu, time.monotonic() - start)


def _rows(found: Costs) -> list[list[str]]:
    """Return the table with its heading. Several sizes add a column with the cost of each further host."""
    few, many = min(found), max(found)
    rows = [
        ["command", *(f"{count} hosts" for count in found), *(["per further host"] if many > few else [])]
    ]
    for step in found[few]:
        row = [step, *(f"{steps[step].cpu:.1f} ({steps[step].wall:.0f} s)" for steps in found.values())]
        if many > few:
            row.append(f"{(found[many][step].cpu - found[few][step].cpu) / (many - few):.2f}")
        rows.append(row)
    return rows


def write(found: Costs) -> None:
    """Replace the table in docs/performance.md, if that page has one."""
    heading, *rows = _rows(found)
    lines = [f"| {' | '.join(row)} |" for row in (heading, ["---", *["---:"] * (len(heading) - 1)], *rows)]
    lines += ["", machine.measured(machine.hardware(ROOT))]
    report.update_page("deploy", "\n".join(lines))


if __name__ == "__main__":
    main()
