"""Benchmark clusterkit against other task queues in paired runs: `make bench`."""

from __future__ import annotations

import argparse
import functools
import json
import signal
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from clusterkit.ops.cli.options import ROOT
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.inventory import loader
from clusterkit.runtime.util.suggest import did_you_mean
from tests.benchmarks import (
    commands,
    editing,
    history,
    machine,
    pages,
    replicas,
    report,
    retry,
    scene,
    sizing,
    startup,
    web,
)
from tests.benchmarks.everyday import run as everyday
from tests.benchmarks.everyday import tables, works
from tests.benchmarks.everyday.systems import Setup
from tests.benchmarks.processes import MeasureError
from tests.benchmarks.soak import report as soak_report
from tests.benchmarks.soak import run as soak
from tests.benchmarks.soak.record import Record
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import collect, dask, drain, publish, waiting

if TYPE_CHECKING:
    from collections.abc import Sequence

WORKLOADS = {module.WORKLOAD.name: module.WORKLOAD for module in (publish, drain, waiting, collect)} | {
    workload.name: workload for workload in dask.WORKLOADS
}
#: The benchmarks that deploy clusters of their own.
SEPARATE = (
    everyday.NAME,
    web.NAME,
    startup.NAME,
    history.NAME,
    pages.NAME,
    editing.NAME,
    commands.NAME,
    retry.NAME,
)
#: Those of them that can measure another checkout too.
_PAIRED = tuple(name for name in SEPARATE if name != pages.NAME)
#: Those that start stock Celery too.
_SYSTEMS = {everyday.NAME, web.NAME}
#: The benchmarks of the guide on sizing, which also deploy clusters of their own.
SIZING = (soak.NAME, replicas.NAME)


def main() -> None:
    """Run the selected benchmarks, printing and saving each table as soon as it is complete."""
    options = read_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind, so that child processes are stopped
    names = options.bench or list(WORKLOADS)
    console, errors = Console(), Console(stderr=True)
    try:
        if options.write:
            machine.refuse_changed(ROOT)
        if runner := _RUNNERS.get(names[0]):
            runner(options, console, errors)
        else:
            run(names, options, console, errors)
    except MeasureError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


def read_options(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command line, and exit if it is invalid."""
    parser = argparse.ArgumentParser(prog="make bench", description=__doc__)
    parser.add_argument(
        "bench", nargs="*", help=f"{', '.join(SEPARATE + SIZING)}, or any of {', '.join(WORKLOADS)} (default)"
    )
    parser.add_argument("--work", action="append", help="a workload of everyday, or an endpoint of web")
    parser.add_argument("--disk", type=float, help="milliseconds to add to each flush in everyday and web")
    parser.add_argument("--stores", type=int, choices=(1, 3), help="the result stores of everyday [1]")
    parser.add_argument("--processes", type=int, help="the prefork processes of everyday [2]")
    parser.add_argument("--peer", action="append", help="compare only with this system, such as dramatiq")
    parser.add_argument("--against", type=Path, help="another checkout of the kit, to measure too")
    parser.add_argument("--no-stock", action="store_true", help="leave stock Celery out of everyday")
    parser.add_argument("--port-base", type=int, default=22_000, help="the first of 2,000 free ports")
    parser.add_argument(
        "--repeats", type=int, help="paired runs per system [5; replicas: 3; everyday, startup, history: 1]"
    )
    parser.add_argument("--quick", action="store_true", help="smoke test with minimal sizes")
    parser.add_argument("--write", action="store_true", help="update the tables and charts in docs/")
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    parser.add_argument("--cluster", type=Path, default=ROOT / "deploy" / "clusters" / "bench")
    options = parser.parse_args(arguments)
    for name in options.bench:
        if name not in (known := [*SEPARATE, *SIZING, *WORKLOADS]):
            hint = did_you_mean(name, known, otherwise="There are")
            parser.error(f"there is no benchmark {name!r}. {hint}")
    separate = next((name for name in options.bench if name in SEPARATE), "")
    if separate and len(options.bench) > 1:
        parser.error(f"BENCH={separate} runs alone")
    if options.write and set(options.bench).isdisjoint(SIZING):
        parser.error("WRITE needs BENCH=soak or BENCH=replicas: copy other tables into the pages")
    _check_sizing(parser, options)
    _check_everyday(parser, options)
    _check_peers(parser, options)
    if ((options.work or options.no_stock) and separate not in _SYSTEMS) or (
        options.against and separate not in _PAIRED
    ):
        parser.error(
            f"WORK and NOSTOCK need BENCH=everyday or web, and AGAINST needs one of {', '.join(_PAIRED)}"
        )
    if options.against:
        options.against = options.against.resolve()
        if options.against == ROOT or not (options.against / "clusterkit").is_file():
            parser.error(f"AGAINST has to be another checkout of the kit, not {options.against}")
    if options.repeats is None:
        options.repeats = (
            1
            if separate not in {"", commands.NAME, pages.NAME}
            else 3
            if options.bench == [replicas.NAME]
            else 5
        )
    if options.repeats < 1:
        parser.error(f"REPEATS has to be at least 1, not {options.repeats}")
    return options


def _check_everyday(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    if _SYSTEMS.isdisjoint(options.bench) and {options.disk, options.stores, options.processes} != {None}:
        parser.error("DISK, STORES and PROCESSES need BENCH=everyday or web")
    if options.disk is not None and not 0 <= options.disk <= 1_000:
        parser.error(f"DISK has to be from 0 to 1000 milliseconds, not {options.disk:g}")
    if options.processes is not None and options.processes < 1:
        parser.error(f"PROCESSES has to be at least 1, not {options.processes}")
    if options.bench == [web.NAME]:
        options.works = options.work or [*web.ENDPOINTS]
        if unknown := set(options.works) - web.ENDPOINTS.keys():
            parser.error(f"there is no endpoint {min(unknown)!r}. There are {', '.join(web.ENDPOINTS)}")
        return
    try:
        options.works = works.select(options.work or works.USUAL)
    except ValueError as error:
        parser.error(str(error))


def _check_peers(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    for name in (options.bench or WORKLOADS) if options.peer else ():
        workload = WORKLOADS.get(name)
        for peer in options.peer:
            if not isinstance(workload, Workload) or len(workload.against([peer]).contenders) == 1:
                parser.error(f"BENCH={name} has no peer {peer!r}")


def _check_sizing(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    if set(options.bench) & set(SIZING) and (len(options.bench) > 1 or (options.write and options.quick)):
        parser.error("BENCH=soak and BENCH=replicas run alone, and take either QUICK or WRITE")
    if options.bench == [soak.NAME] and options.repeats:
        parser.error("BENCH=soak runs once and takes no REPEATS")


def run(names: list[str], options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Run the workloads in ``names``."""
    repeats = 1 if options.quick else options.repeats
    found: list[dict[str, Any]] = []
    with Progress("bench", ["Cluster", *names], errors) as progress:
        progress.start("Cluster")
        with scene.opened(options.cluster) as place:
            cluster = loader.load(str(options.cluster), ROOT)
            there = machine.describe(cluster, ROOT)
            for name in names:
                progress.start(name)
                workload = WORKLOADS[name].against(options.peer) if options.peer else WORKLOADS[name]
                table = workload.run(place, repeats, progress.doing, quick=options.quick)
                found.append({"machine": there, **table.to_json()})
                keep(found[-1], place.directory)
                if not options.json:
                    console.print(report.terminal(table))
                    console.print(report.footnotes(table), style="dim", highlight=False)
    if options.json:
        console.print_json(json.dumps(found))


def _other(options: argparse.Namespace) -> dict[str, str]:
    return {"other checkout": machine.hardware(options.against)["kit"]} if options.against else {}


def _setup(options: argparse.Namespace) -> tuple[Setup, dict[str, str]]:
    """Return the systems that the options ask for, and a description of them and of the machine."""
    there = machine.hardware(ROOT)
    chosen = {name: value for name in ("processes", "disk", "stores") if (value := getattr(options, name))}
    setup = Setup(options.port_base, options.against, stock=not options.no_stock, **chosen)
    there |= {
        name: f"{value:g} ms per flush" if name == "disk" else str(value) for name, value in chosen.items()
    }
    return setup, there


def run_web(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Measure web requests, and print their table."""
    options.processes = options.processes or web.PROCESSES
    setup, there = _setup(options)
    with Progress("bench", [web.NAME], errors) as progress:
        progress.start(web.NAME)
        repeats = 1 if options.quick else options.repeats
        results = web.measure(options.works, setup, progress.doing, repeats=repeats)
    _print(options, console, there, results, web.markdown(results))


def run_everyday(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Run the workloads of `everyday`. Save each result at once, and print the tables at the end."""
    setup, there = _setup(options)
    there |= _other(options)
    results: list[everyday.Result] = []
    found: dict[str, Any] = {"bench": everyday.NAME, "machine": there, "results": []}
    path = ROOT / ".cluster" / f"{time.strftime('%Y%m%d-%H%M%S')}-{everyday.NAME}.json"
    path.parent.mkdir(exist_ok=True)
    with Progress("bench", [everyday.NAME], errors) as progress:
        progress.start(everyday.NAME)
        repeats = 1 if options.quick else options.repeats
        for result in everyday.measure(
            options.works, setup, progress.doing, repeats=repeats, quick=options.quick
        ):
            results.append(result)
            found["results"].append(asdict(result))
            path.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")
    if options.json:
        console.print_json(json.dumps([found]))
    else:
        console.out(
            tables.markdown(options.works, results), machine.measured(there), sep="\n\n", highlight=False
        )


def run_startup(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Measure deployments of the local cluster, and print their table."""
    there, checkouts = machine.hardware(ROOT) | _other(options), {"this": ROOT}
    if options.against:
        checkouts = {"other": options.against, **checkouts}
    repeats = 1 if options.quick else options.repeats
    with Progress("bench", [startup.NAME], errors) as progress:
        progress.start(startup.NAME)
        results = []
        for result in startup.measure(
            checkouts, progress.doing, repeats=repeats, port_base=options.port_base
        ):
            progress.done(f"{result.checkout}: {result.case}: {result.value:.1f}")
            results.append(result)
    if options.json:
        console.print_json(
            data=[{"bench": startup.NAME, "machine": there, "results": [*map(asdict, results)]}]
        )
    else:
        console.out(startup.markdown(results), machine.measured(there), sep="\n\n", highlight=False)


def run_history(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Measure the task history, and print its table."""
    there = machine.hardware(ROOT)
    results = history.measure(
        functools.partial(errors.out, highlight=False),
        against=options.against,
        repeats=1 if options.quick else options.repeats,
        tasks=5_000 if options.quick else history.TASKS,
    )
    _print(options, console, there, results, history.markdown(results))


def run_pages(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Measure Flower's pages, and print their table."""
    there, sizes = machine.hardware(ROOT), (1_000, 10_000) if options.quick else pages.SIZES
    say = functools.partial(errors.out, highlight=False)
    results = pages.measure(sizes, options.port_base, say, repeats=options.repeats)
    _print(options, console, there, results, pages.markdown(sizes, results))


def run_editing(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Measure the editing loop, and print its table."""
    there, say = machine.hardware(ROOT), functools.partial(errors.out, highlight=False)
    results = editing.measure(options.against, options.port_base, say, repeats=options.repeats)
    _print(options, console, there, results, editing.markdown(results))


def _print(
    options: argparse.Namespace, console: Console, there: dict[str, str], results: Any, table: str
) -> None:
    """Print the ``table`` of a separate benchmark, or its ``results`` as JSON."""
    there |= _other(options)
    if options.json:
        console.print_json(data=[{"bench": options.bench[0], "machine": there, "results": results}])
    else:
        console.out(table, machine.measured(there), sep="\n\n", highlight=False)


def run_commands(options: argparse.Namespace, console: Console, _errors: Console) -> None:
    """Measure short commands, and print their table."""
    there = machine.hardware(ROOT)
    results = commands.measure(options.against, 1 if options.quick else options.repeats, options.port_base)
    _print(options, console, there, results, commands.markdown(results))


def run_retry(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Measure a retry of many failed tasks, and print its table."""
    there, tasks = machine.hardware(ROOT), 2_000 if options.quick else retry.TASKS
    say = functools.partial(errors.out, highlight=False)
    results = retry.measure(options.against, options.port_base, say, repeats=options.repeats, tasks=tasks)
    _print(options, console, there, results, retry.markdown(tasks, results))


def run_soak(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Run the soak, and print its tables. Raise `MeasureError` afterwards if a step has failed."""
    say = functools.partial(errors.out, highlight=False)
    record = Record(ROOT / ".cluster" / f"{time.strftime('%Y%m%d-%H%M%S')}-{soak.NAME}")
    record.begin(machine.hardware(ROOT))
    say(f"Deploying the cluster. Samples, logs and plots go to {record.directory}")
    with soak.deployed(record, soak.QUICK if options.quick else soak.FULL, options.port_base, say) as cluster:
        cluster.run()
        tables = soak_report.publish(record, write=options.write)
    if options.json:
        result = {"directory": str(record.directory), "steps": [*map(asdict, record.steps())]}
        console.print_json(data=[{"bench": soak.NAME, "machine": record.machine(), **result}])
    else:
        console.out(tables, machine.measured(record.machine()), sep="\n\n", highlight=False)
    if failed := [step.name for step in record.steps() if not step.passed]:
        raise MeasureError(f"these steps failed: {', '.join(failed)}; see the logs in {record.directory}")


def run_replicas(options: argparse.Namespace, console: Console, errors: Console) -> None:
    """Measure labs of one and of three hosts, and print their table."""
    say = functools.partial(errors.out, highlight=False)
    there = machine.hardware(ROOT)
    results = []
    for result in replicas.measure(say, repeats=1 if options.quick else options.repeats, quick=options.quick):
        costs = ", ".join(f"{name} {cpu:.2f}" for name, cpu in result.cpu.items())
        say(f"{result.work}, hosts: {result.hosts}; {result.seconds:.1f} s; CPU ms per task: {costs}")
        results.append(result)
    found = {"bench": replicas.NAME, "machine": there, "results": [*map(asdict, results)]}
    keep(found, ROOT / ".cluster")
    if options.write:
        sizing.write(replicas.NAME, replicas.markdown(results), there)
    if options.json:
        console.print_json(data=[found])
    else:
        console.out(replicas.markdown(results), machine.measured(there), sep="\n\n", highlight=False)


def keep(found: dict[str, Any], directory: Path) -> None:
    """Save a result and its machine description to a timestamped JSON file."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    path = directory / f"{stamp}-{found['bench']}.json"
    path.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")


_RUNNERS = {
    everyday.NAME: run_everyday,
    web.NAME: run_web,
    startup.NAME: run_startup,
    history.NAME: run_history,
    pages.NAME: run_pages,
    editing.NAME: run_editing,
    commands.NAME: run_commands,
    retry.NAME: run_retry,
    soak.NAME: run_soak,
    replicas.NAME: run_replicas,
}

if __name__ == "__main__":
    main()
