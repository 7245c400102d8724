"""Runs the Node example in clients/node. Needs Node.js 26 or later, and npm."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.harness import ROOT, WAIT_TIMEOUT, printed_lines

_FOLDER = ROOT / ".cluster" / ".node"
_IMPORTS = """
import { load, send, wait } from "./celery.mjs";
const cluster = load(process.env.CLUSTERKIT_CONFIG);
const show = (promise) => promise.then(JSON.stringify, (error) => error.message).then(console.log);
"""


@functools.cache
def _installed() -> Path:
    if not shutil.which("npm"):
        pytest.skip("needs Node.js 26 or later, with npm")
    shutil.copytree(ROOT / "clients" / "node", _FOLDER, dirs_exist_ok=True)
    command = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"]
    subprocess.run(command, cwd=_FOLDER, check=True, timeout=WAIT_TIMEOUT)
    return _FOLDER


def node(cluster_file: Path, *arguments: str) -> list[str]:
    """Run `node ARGUMENTS` in a copy of the example, and return the lines that it prints."""
    variables = {**os.environ, "CLUSTERKIT_CONFIG": str(cluster_file)}
    return printed_lines(["node", *arguments], variables, _installed())


def run(program: str, cluster_file: Path) -> list[str]:
    """Run JavaScript that can use `cluster`, `send`, `wait`, and `show`, which prints a value or an error."""
    return node(cluster_file, "--input-type=module", "--eval", _IMPORTS + program)
