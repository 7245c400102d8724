"""The GitHub workflows are valid, and run what `.ci/run` runs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from tests.support.checks import actionlint
from tests.support.harness import ROOT

WORKFLOWS = ROOT / ".github" / "workflows"


@pytest.mark.parametrize("workflow", sorted(WORKFLOWS.iterdir()), ids=lambda path: path.name)
def test_actionlint_accepts_the_workflow(workflow: Path) -> None:
    assert actionlint.problems(workflow.read_text()) == ""


def test_the_workflow_calls_the_make_targets_of_the_ci_script_and_nothing_else() -> None:
    jobs = yaml.safe_load((WORKFLOWS / "ci.yml").read_text())["jobs"].values()
    commands = {step["run"] for job in jobs for step in job["steps"] if "run" in step}
    script = (ROOT / ".ci" / "run").read_text()
    assert commands == set(re.findall(r"^[^#\n]*\bpart .*\b(make [a-z-]+)(?: &)?$", script, re.MULTILINE))
