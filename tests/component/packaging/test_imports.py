"""Services work with the packages that a deployment installs, although `.venv` has many more."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from importlib.metadata import packages_distributions, requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clusterkit.ops.build import helpers

RUNTIME = Path(__file__).resolve().parents[3] / "deploy/clusterkit/runtime"
PROJECT = tomllib.loads((RUNTIME / "pyproject.toml").read_text())["project"]
#: Environment -> its requirements, and the modules that its services load.
ENVIRONMENTS = {
    "release": (
        [*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["scheduler"]],
        (
            "celery.apps.worker celery.apps.beat celery.concurrency.prefork celery.concurrency.thread"
            " .worker.consumer .worker.degraded .worker.execute.asyncio_pool .release.hook"
            " .release.manifest .scheduler.scheduler .services.deadletter_notifier"
        ),
    ),
    "monitor": (helpers._PACKAGES, "flower.command .app .services.exporter .services.flower"),
}
#: Packages that those modules import only if they are installed, and why a service does not need them.
OPTIONAL = {
    "asgiref": "comes with Django",
    "cffi": "billiard falls back to ctypes",
    "colorama": "colours Tornado's log on Windows",
    "cryptography": "for OCSP in redis-py",
    "django": "only for an app that depends on it",
    "eventlet": "a release has it if a node uses that pool",
    "gevent": "a release has it if a node uses that pool",
    "greenlet": "comes with gevent and eventlet",
    "opentelemetry": "a release has it if `traces` is set",
    "psutil": "billiard needs it on Windows, and Celery for memory debugging",
    "pydantic": "only for an app that depends on it",
    "pygments": "colours the output of `celery inspect`",
    "tornado": "for tenacity's coroutines, which RedBeat does not use",
    "yaml": "a deployment refuses the serializer if the app lacks it",
}
#: Prints the file of each loaded module. Celery and kombu load these classes on first use.
PROGRAM = """
import importlib, sys
from celery import Celery
for name in ["celery.bin.celery", "kombu.transport.pyamqp", "celery.events.dispatcher", *sys.argv[1:]]:
    importlib.import_module(name, "clusterkit.runtime")
assert Celery(backend="redis://").backend.connection_errors
for name, module in list(sys.modules.items()):
    print(name.partition(".")[0], vars(module).get("__file__") or "")
"""
IMPORT = re.compile(r"^\s*(?:from (\w+)[\w.]* import|import (\w+))", re.MULTILINE)


def installed_with(requirements: Iterable[str]) -> set[str]:
    """Return the names of ``requirements`` and of all their dependencies."""
    found: set[str] = set()
    wanted = [Requirement(line) for line in requirements]
    for requirement in wanted:  # dependencies are appended during the loop
        name = canonicalize_name(requirement.name)
        if name not in found and (not requirement.marker or requirement.marker.evaluate({"extra": ""})):
            found.add(name)
            wanted += map(Requirement, requires(name) or ())
    return found


@pytest.mark.parametrize("environment", ENVIRONMENTS)
def test_services_and_their_libraries_import_only_installed_or_optional_packages(environment: str) -> None:
    """A library may hide the ImportError, as Celery does for kombu's `packaging`, so this reads the code."""
    requirements, modules = ENVIRONMENTS[environment]
    installed, here = installed_with(requirements), packages_distributions()
    present = {name for name, sources in here.items() if installed & set(map(canonicalize_name, sources))}
    present.add("clusterkit")
    loaded = subprocess.check_output([sys.executable, "-c", PROGRAM, *modules.split()], text=True)
    missing: dict[str, str] = {}
    for package, _, file in (line.partition(" ") for line in loaded.splitlines()):
        if package in present and file.endswith(".py"):
            names = {"".join(found) for found in IMPORT.findall(Path(file).read_text(encoding="utf-8"))}
            missing |= dict.fromkeys(names & here.keys() - present - OPTIONAL.keys(), file)
    assert missing == {}
