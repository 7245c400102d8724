"""`clusterkit-worker check`: the checks of a release, for the app of an external node."""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from clusterkit.runtime._deploy import manifest, review, signatures
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.contract.node_file import NodeFile
from clusterkit.runtime.errors import ClusterkitError, report

if TYPE_CHECKING:
    from clusterkit.runtime.contract.manifest import Manifest


def findings(
    file: ClusterFile, node: NodeFile, found: Manifest, previous: Manifest, *, accept: bool
) -> tuple[list[ClusterkitError], list[str]]:
    """Return the errors and warnings for the manifest ``found``, which replaces ``previous``.

    ``accept`` turns the errors about calls that would fail into warnings.
    """
    cluster, queues = review.exported(file, node.settings, node.auto), node.settings.get("queues", ())
    limit = node.settings.get("max_memory_per_child")
    old = file.tasks | previous["tasks"]
    own = [name for name, queue in old.items() if (queue or file.default_queue) in queues]
    changes = signatures.changes(own, previous.get("signatures"), found["tasks"], found["signatures"])
    unfit, doubtful = signatures.of_schedule(None if node.settings else found["signatures"])
    acceptable = {
        (
            "these changes can break calls that clients may have sent:",
            (
                f"make each change in two releases ({signatures.GUIDE})."
                " Once no such call is sent or waiting, pass --allow-missing"
            ),
        ): [line for change in changes for line in change.lines(advice=not accept)],
        (signatures.UNFIT_SCHEDULE, "correct the entries' args and kwargs"): unfit,
    }
    errors = {
        ("the app uses queues that are not in the inventory:", "add them, then deploy and export again"): [
            f"{what}: queue {queue}"
            for what, queue in review.queues_used(found, {}).items()
            if queue not in file.queues
        ],
        ("gevent and eventlet cannot run these async tasks:", "set `pool: asyncio` for the node"): (
            review.async_on_greenlets(cluster, found, file.default_queue)
        ),
        ("each pool process would be replaced after every task:", "raise the node's max_memory_per_child"): (
            [f"the limit is {limit}, but the app takes {found['memory'] // 1024 + 1}M"]
            * review.exceeds_memory(limit, found)
        ),
    }
    warnings = review.remarks(cluster, found)
    remarks = {signatures.DOUBTFUL_SCHEDULE: doubtful}
    if accept:
        remarks |= {title: lines for (title, _), lines in acceptable.items()}
    else:
        errors |= acceptable
    warnings += ["\n  ".join([title, *lines]) for title, lines in remarks.items() if lines]
    if previous["tasks"] and "signatures" not in previous:
        warnings.append("the tasks' parameters were not compared, because --previous does not record them")
    if degraded := found["degraded"]:
        title = f"Celery {degraded['celery']} is untested, so the node lacks these guarantees:"
        warnings.append("\n  ".join([title, *degraded["suspended"]]))
    return [
        ClusterkitError("\n  ".join([title, *lines]), next_step=step)
        for (title, step), lines in errors.items()
        if lines
    ], warnings


def main() -> None:
    """Check the app. The first argument is the node's settings as JSON, and the user's options follow."""
    parser = argparse.ArgumentParser(prog="clusterkit-worker check")
    parser.add_argument("--json", action="store_true", help="print the app's manifest")
    parser.add_argument(
        "--previous",
        type=Path,
        metavar="FILE",
        help="compare the tasks and their parameters with this manifest",
    )
    parser.add_argument("--allow-missing", action="store_true", help="accept missing tasks and parameters")
    node, options = NodeFile(**json.loads(sys.argv[1])), parser.parse_args(sys.argv[2:])
    try:
        previous: Manifest = json.loads(options.previous.read_bytes()) if options.previous else {"tasks": {}}
        previous["tasks"] = dict(previous["tasks"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        parser.error(f"{options.previous} is not the output of check --json: {error!r}")
    with manifest.own_output() as output:
        found = manifest.load_or_exit(
            os.environ["CLUSTERKIT_APP"], node.outbox, with_schedule=not node.settings
        )
        file = ClusterFile.load(os.environ[CONFIG_VARIABLE])
        errors, warnings = findings(file, node, found, previous, accept=options.allow_missing)
        sys.stderr.writelines(f"warning: {warning}\n" for warning in warnings)
        if any([report(error) for error in errors]):  # noqa: C419 - reports all of them
            sys.exit(1)
        output.write(
            (json.dumps(found, indent=1) if options.json else f"ok: node {node.name} can run the app") + "\n"
        )


if __name__ == "__main__":
    main()
