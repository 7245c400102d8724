"""The table in docs/howto/operate.md#health-checks has a row for each problem that the status can report."""

from __future__ import annotations

import ast
import re
from collections import Counter
from typing import TYPE_CHECKING

from clusterkit.ops.config import alerts
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

PACKAGE = ROOT / "deploy" / "clusterkit"
PAGE = ROOT / "docs" / "reference" / "status.md"
#: A row: the problem, a comment that names the function that reports it, and the alert or the reason.
ROW = re.compile(r"^\| .+ <!-- ([\w.]+) --> \| (.+) \|$", re.MULTILINE)
#: How the parameters of a service's check begin.
SERVICE_CHECKS = ("self, host: str, _", "self, host: str, name", "self, *_")


def is_new_problem(node: ast.AST) -> bool:
    """Return whether ``node`` creates a finding that can be a problem, and has a message of its own."""
    if not isinstance(node, ast.Call) or ast.unparse(node.func) not in {"Finding", "Problem"}:
        return False
    arguments = [ast.unparse(argument) for argument in (*node.args, *node.keywords)]
    return not {"problem.what", "Severity.REMARK", "severity=Severity.REMARK", "is_remark=True"} & {
        *arguments
    }


def sources() -> Iterator[str]:
    """Yield `module.function` once for each problem that the function reports."""
    for path in [*PACKAGE.glob("ops/health/**/*.py"), *PACKAGE.glob("runtime/monitor/**/*.py")]:
        if "doctor" in path.relative_to(PACKAGE).parts:
            continue
        for function in ast.walk(ast.parse(path.read_text())):
            if isinstance(function, ast.FunctionDef):
                name = f"{path.stem}.{function.name}"
                yield from (name for node in ast.walk(function) if is_new_problem(node))
                # `jobs.check` turns the text that each check of a service returns into a problem.
                if path.stem == "jobs" and ast.unparse(function.args).startswith(SERVICE_CHECKS):
                    yield name


def test_each_problem_has_a_row() -> None:
    rows = Counter(source for source, _ in ROW.findall(PAGE.read_text()))
    reported = Counter(sources())
    assert not reported - rows, f"add a row with an alert, or 'None: REASON', to {PAGE}"
    assert not rows - reported, f"these functions report fewer problems than {PAGE} lists"


def test_each_row_names_an_existing_alert_or_a_reason() -> None:
    existing = set(re.findall(r"^## (Clusterkit\w+)$", (ROOT / alerts.PAGE).read_text(), re.MULTILINE))
    for source, cover in ROW.findall(PAGE.read_text()):
        named = set(re.findall(r"`(Clusterkit\w+)`", cover))
        assert named <= existing, source
        assert named or re.match(r"None: \w+ \w+", cover), source
