"""`clusterkit-worker check`: the checks of a release, for the app of an external node."""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.contract.node_file import NodeFile
from clusterkit.runtime.errors import ClusterkitError, report
from clusterkit.runtime.release import manifest
from clusterkit.runtime.release.checks import review, signatures
from clusterkit.runtime.release.checks.report import GENERAL, REFERENCE, Report

if TYPE_CHECKING:
    from clusterkit.runtime.contract.manifest import Manifest


def _compatibility(file: ClusterFile, node: NodeFile, found: Manifest, previous: Manifest) -> Report:
    judged = found.copy()
    if node.settings:  # a worker node runs no schedule
        judged["signatures"] = {**found["signatures"], "schedule": {}}
    cluster = review.exported(file, node.settings, node.auto)
    known = Report.of(cluster, previous).marks() if previous["tasks"] else None
    return Report.of(cluster, judged, known=known, is_first=known is None)


def _changes(file: ClusterFile, node: NodeFile, found: Manifest, previous: Manifest, *, advice: bool) -> str:
    """Describe the changes since ``previous`` that can break a call in the node's queues, or return ""."""
    old, queues = file.tasks | previous["tasks"], node.settings.get("queues", ())
    own = [name for name, queue in old.items() if (queue or file.default_queue) in queues]
    changes = signatures.changes(own, previous.get("signatures"), found["tasks"], found["signatures"])
    lines = [line for change in changes for line in change.lines(advice=advice)]
    return "\n  ".join(["these changes can break calls that clients may have sent:", *lines]) if lines else ""


def argument_parser() -> argparse.ArgumentParser:
    """Return the parser of the user's options."""
    parser = argparse.ArgumentParser(prog="clusterkit-worker check")
    parser.add_argument("--json", action="store_true", help="print the app's manifest and findings")
    parser.add_argument("--all", action="store_true", help="also show accepted findings, and shorten no list")
    parser.add_argument(
        "--previous",
        type=Path,
        metavar="FILE",
        help="compare the tasks and their parameters with this manifest",
    )
    parser.add_argument("--allow-missing", action="store_true", help="accept missing tasks and parameters")
    return parser


def main() -> None:
    """Check the app. The first argument is the node's settings as JSON, and the user's options follow."""
    parser = argument_parser()
    node, options = NodeFile(**json.loads(sys.argv[1])), parser.parse_args(sys.argv[2:])
    try:
        previous: Manifest = json.loads(options.previous.read_bytes()) if options.previous else {"tasks": {}}
        previous["tasks"] = dict(previous["tasks"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        parser.error(f"{options.previous} is not the output of check --json: {error!r}")
    with manifest.own_output() as output:
        app_manifest = manifest.load_or_exit(os.environ["CLUSTERKIT_APP"], with_schedule=not node.settings)
        file = ClusterFile.load(os.environ[CONFIG_VARIABLE])
        judged = _compatibility(file, node, app_manifest, previous)
        text = f"{judged.text(everything=options.all)}\n\n{judged.summary()}; see {REFERENCE}\n"
        sys.stderr.write(f"{text.lstrip()}note: {GENERAL}\n")
        if previous["tasks"] and "signatures" not in previous:
            sys.stderr.write("warning: the tasks' parameters were not compared, as --previous lacks them\n")
        for warning in signatures.newly_named(previous.get("signatures"), app_manifest["signatures"]):
            sys.stderr.write(f"warning: {warning}\n")
        changes = _changes(file, node, app_manifest, previous, advice=not options.allow_missing)
        if changes and not options.allow_missing:
            step = (
                f"make each change in two releases ({signatures.GUIDE}). Once no such call is sent or waiting"
            )
            sys.exit(report(ClusterkitError(changes, next_step=f"{step}, pass --allow-missing")))
        if changes:
            sys.stderr.write(f"warning: {changes}\n")
        if judged.errors:
            sys.exit(1)
        described = json.dumps({**app_manifest, "findings": judged.to_json()}, indent=1)
        output.write(f"{described if options.json else f'ok: node {node.name} can run the app'}\n")


if __name__ == "__main__":
    main()
