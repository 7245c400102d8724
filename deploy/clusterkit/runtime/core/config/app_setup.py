"""Prepares a process for the app: its environment, its working directory, and the `app_setup` function.

A release records the last two, so a rollback restores them.
"""

from __future__ import annotations

import importlib.metadata
import inspect
import json
import os
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.core.config import url_variables
from clusterkit.runtime.errors import BadInputError

#: A package without code that the build adds to a release, and its file with the release's `app_setup`.
SETTINGS_PACKAGE: Final = "clusterkit_release"
SETTINGS_FILE: Final = "settings.json"
#: The function's name on an external node, which runs no release.
VARIABLE: Final = "CLUSTERKIT_APP_SETUP"
#: The folder in site-packages that holds an app that is not a package.
APP_FOLDER: Final = "app-source"
#: The folder in site-packages that holds the project of an app that is a package.
PROJECT_FOLDER: Final = "app-project"
#: The file in site-packages with the lines of a `requirements.txt` that the build has not used.
IGNORED_REQUIREMENTS: Final = "app-ignored-requirements"
#: The service's own directory, which is writable and outlasts releases.
STATE_VARIABLE: Final = "CLUSTERKIT_STATE_FOLDER"
#: Set by `clusterkit dev`: the working directory, if the app is not a package.
SOURCE_VARIABLE: Final = "CLUSTERKIT_DEV_SOURCE"
#: The inventory's `umask`. Service managers start every process with 077, which suits only the servers.
UMASK_VARIABLE: Final = "CLUSTERKIT_UMASK"
#: The result of the `app_setup` function, once it has run.
_returned: Final[list[Any]] = []


def installed(name: str = "") -> Path:
    """Return the path of ``name`` in this release's site-packages."""
    return Path(sysconfig.get_path("purelib"), name)


def _recorded() -> dict[str, Any]:
    try:
        return dict(
            json.loads(importlib.metadata.distribution(SETTINGS_PACKAGE).read_text(SETTINGS_FILE) or "{}")
        )
    except importlib.metadata.PackageNotFoundError:
        return {}


def project_folder() -> Path | None:
    """Return the release's copy of the app's project, or None if the app came as a wheel."""
    return next(filter(Path.is_dir, map(installed, (APP_FOLDER, PROJECT_FOLDER))), None)


def working_directory(*, for_hook: bool = False) -> Path | None:
    """Return the app's folder, or None if a service or hook stays in the service's own directory.

    A package's services stay there, because Celery puts the working directory first on `sys.path`: the
    project's files would hide the package's dependencies.
    """
    if source := os.environ.get(SOURCE_VARIABLE):
        return Path(source)
    if _recorded().get("working_directory") == "state":
        return None
    if installed(APP_FOLDER).is_dir():
        return installed(APP_FOLDER)
    return project_folder() if for_hook else None


def activate(variables: Mapping[str, str]) -> dict[str, str]:
    """Apply the umask in ``variables``, and return the variables that activate this virtual environment."""
    if umask := variables.get(UMASK_VARIABLE):
        os.umask(int(umask, 8))
    if sys.prefix == sys.base_prefix:  # an external node's image may have no virtual environment
        return {}
    folders = [sysconfig.get_path("scripts"), *os.get_exec_path(variables)]
    return {"PATH": os.pathsep.join(dict.fromkeys(folders)), "VIRTUAL_ENV": sys.prefix}


def set_up() -> None:
    """Activate the release, resolve `url_variables`, change to the app's folder, and call any `app_setup`.

    Raises:
        BadInputError: the function does not exist, or is `async`.
    """
    os.environ.update(activate(os.environ))
    if url_variables.KEYS.keys() & os.environ.values():
        path = os.environ.get(CONFIG_VARIABLE)
        file = ClusterFile.load(path).to_json() if path else url_variables.NO_CLUSTER
        os.environ.update(url_variables.resolved(os.environ, file))
    if folder := working_directory():
        os.environ.setdefault(STATE_VARIABLE, str(Path.cwd()))  # SIGHUP restarts a worker in the app's folder
        os.environ["PWD"] = str(folder)
        os.chdir(folder)
    if not (name := _recorded().get("app_setup") or os.environ.get(VARIABLE)):
        return
    module, _, attribute = name.partition(":")
    advice = "name a plain function without arguments, as in app_setup: nautobot:setup"
    try:
        function = getattr(importlib.import_module(module), attribute, None)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):  # the module exists, but one of its imports fails
            raise
        raise BadInputError(f"app_setup: the release has no module {error.name}", next_step=advice) from None
    if not callable(function):
        raise BadInputError(f"app_setup: the module {module} has no function {attribute}", next_step=advice)
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise BadInputError(f"app_setup: calling {name} would not run its body", next_step=advice)
    _returned[:] = [function()]


def enter_flask_context() -> None:
    """Enter the context of the Flask app that `app_setup` has returned, if any, as Flask's commands do."""
    for returned in _returned:
        if hasattr(type(returned), "app_context"):
            returned.app_context().push()
