"""Choose the Python that runs the app on each kind of host, and build the app's wheel for it.

A host's own Python is used if it satisfies the app and the inventory. Otherwise the release bundles the
closest version that does. For example, an app that requires ``>=3.12`` gets 3.12 on a host that has 3.11.
"""

import email
import hashlib
import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
lazy from collections.abc import Callable, Collection
lazy from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name

from clusterkit.ops.build import app_wheel, interpreter, package_folder, plain_folder, wheels
from clusterkit.ops.build.private_files import Selection
from clusterkit.ops.build.tools import run
from clusterkit.ops.build.wheels import Target
from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model.fields import PYTHONS
lazy from clusterkit.ops.build.app_inputs import App
lazy from clusterkit.ops.inventory.model import Cluster


@dataclass(frozen=True)
class Wanted:
    """The constraints on the app's Python version. An empty string means no constraint."""

    setting: str = ""
    """The inventory's `python`, such as ``3.13``."""
    required: str = ""
    """The app's ``requires-python``, such as ``>=3.12``."""
    preferred: tuple[str, ...] = ()
    """Optional version specifiers, by priority. One that conflicts with earlier constraints is ignored."""

    def on(self, host: Target) -> Target:
        """Choose the app's Python for the platform ``host``. Raise `ReleaseError` if no version fits."""
        builds = {version: interpreter.pinned(version, host.machine) for version in PYTHONS}
        offered = [
            host,
            *(Target(version, host.machine, build) for version, build in builds.items() if build),
        ]
        allowed = _matching(offered, self.required)
        fitting = [candidate for candidate in allowed if self.setting in {"", candidate.python}]
        if not fitting:
            wanted = [f"the inventory's python is {self.setting}"] if self.setting else []
            wanted += [f"the app requires Python {self.required}"] if self.required else []
            versions = " or ".join(sorted({candidate.python for candidate in allowed or offered}))
            change = "set python in the inventory to" if allowed else "make the app's requires-python allow"
            raise ReleaseError(
                f"no Python for {host.machine} meets the requirements: {', and '.join(wanted)}",
                next_step=f"{change} {versions}",
            )
        for specifier in self.preferred:
            fitting = _matching(fitting, specifier) or fitting
        return min(fitting, key=lambda candidate: abs(candidate.version[1] - host.version[1]))


def _matching(targets: list[Target], specifier: str) -> list[Target]:
    try:
        return [target for target in targets if target.full_version in SpecifierSet(specifier)]
    except InvalidSpecifier:  # pip ignores these too
        return targets


def build_app(
    cluster: Cluster, hosts: Collection[Target], work: Path, report: Callable[[str], None]
) -> tuple[App, Wanted]:
    """Build the app's wheel in ``work``. Return the app and the limits on its Python version.

    Raises:
        ReleaseError: no Python fits, the interpreter cannot be downloaded, or the app cannot be built.
    """
    packages = () if cluster.python else of_packages(cluster.app.requirements, cluster.state_dir / "builds")

    def limits(folder: Path | None, required: str) -> Wanted:
        return Wanted(cluster.python, required, (*packages, of_version_file(folder) if folder else ""))

    def builder(folder: Path) -> str:
        required = plain_folder.pyproject(folder).get("project", {}).get("requires-python", "")
        target = limits(folder, required).on(min(hosts))
        if target.shipped:
            report(f"building the app with Python {target.full_version} from conda-forge")
        return target.builder()

    app = app_wheel.make(
        cluster.app,
        cluster.celery_app,
        work,
        builder,
        groups=cluster.dependency_groups,
        named=cluster.dependency_files,
        selection=Selection.of(cluster),
    )
    metadata = email.message_from_string(wheels.metadata(app.wheel))
    wanted = limits(app.folder, metadata.get("Requires-Python", ""))
    # Only the first build reveals extension modules, and the limits in a setup.py.
    target = wanted.on(min(hosts))
    if (folder := app.folder) and not target.takes(app.wheel):
        report(f"compiling the app for Python {target.python}")
        python = interpreter.executable(target.python)
        app = replace(app, wheel=app_wheel.build(folder, work / "compiled", python, app.selection))
        package_folder.add(app.wheel, folder, cluster.celery_app, app.selection.private(folder))
    return app, wanted


def version_file(folder: Path) -> Path | None:
    """Return the ``.python-version`` file that applies to the project in ``folder``, if any."""
    return plain_folder.find_upwards(folder, [".python-version"])


def of_version_file(folder: Path) -> str:
    """Return the project's ``.python-version`` as a constraint: 3.12.4 gives ``==3.12.*``.

    Return "" if the file is missing or names no CPython version.
    """
    path = version_file(folder)
    text = path.read_text("utf-8-sig", "replace") if path else ""
    match = re.search(r"^\s*(?:c?python[-@]?)?(3\.\d+)", text, re.MULTILINE)
    return f"=={match[1]}.*" if match else ""


def of_packages(requirements: tuple[str, ...], cache: Path) -> tuple[str, ...]:
    """Return the ``requires-python`` specifiers of an app that is installed from a package index.

    ``requirements`` are the packages in `app_source`. The first package and any pinned with ``==`` are looked
    up. For the rest, uv can pick a version that suits the chosen Python. Lookups are cached in the folder
    ``cache``.
    """
    requirements = tuple(
        requirement
        for requirement in requirements
        if canonicalize_name(Requirement(requirement).name) != wheels.RUNTIME_NAME
    )
    deciding = [*requirements[:1], *(requirement for requirement in requirements[1:] if "==" in requirement)]
    with ThreadPoolExecutor() as pool:
        return tuple(pool.map(partial(_requires_python, cache), deciding))


def _requires_python(cache: Path, requirement: str) -> str:
    path = cache / f"python-{hashlib.sha256(requirement.encode()).hexdigest()[:12]}.txt"
    if not path.exists():
        # uv ignores upper limits, and does not print this field. Wheels only, so that no setup.py runs.
        command = [sys.executable, "-Pm", "pip", "install", "--dry-run", "--quiet", "--report=-", "--no-deps"]
        command += ["--only-binary=:all:", "--ignore-installed", "--ignore-requires-python", "--retries=1"]
        try:
            with wheels.requirements_file([requirement]) as name:
                installs = json.loads(run([*command, "-r", name], ""))["install"]
        except ReleaseError:  # the resolver reports the cause, or knows another index
            return ""
        path.write_text("".join(item["metadata"].get("requires_python", "") for item in installs))
        durable.flush(path)
    return path.read_text()
