"""Checks GitHub workflows with actionlint and ShellCheck, which `actionlint.json` pins from conda-forge."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from clusterkit.ops.build import conda


def problems(workflow: str) -> str:
    """Return what actionlint reports about a workflow. Skip the test if actionlint cannot be installed."""
    try:
        packages = conda.pinned(Path(__file__).with_suffix(".json"))
    except conda.UnavailableError as error:
        pytest.skip(f"actionlint: {error}")
    prefix = conda.prefix_of(packages)
    conda.install(packages, prefix, lambda _: None)
    command = [f"{prefix}/bin/actionlint", f"-shellcheck={prefix}/bin/shellcheck", "-"]
    done = subprocess.run(command, input=workflow, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    assert bool(done.returncode) == bool(output), output
    return output
