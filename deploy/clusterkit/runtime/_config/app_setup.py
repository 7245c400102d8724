"""Calls the inventory's `app_setup` function. A release records its name, so a rollback restores it."""

from __future__ import annotations

import importlib.metadata
import inspect
import json
import os
from typing import Final

from clusterkit.runtime.errors import BadInputError

#: A package without code that the build adds to a release, and its file with the release's `app_setup`.
SETTINGS_PACKAGE: Final = "clusterkit_release"
SETTINGS_FILE: Final = "settings.json"
#: The function's name on an external node, which runs no release.
VARIABLE: Final = "CLUSTERKIT_APP_SETUP"


def set_up() -> None:
    """Call the function that the inventory's `app_setup` named when this release was built, if any.

    Raises:
        BadInputError: the function does not exist, or is `async`.
    """
    try:
        settings = importlib.metadata.distribution(SETTINGS_PACKAGE).read_text(SETTINGS_FILE)
    except importlib.metadata.PackageNotFoundError:
        settings = None
    if not (name := json.loads(settings or "{}").get("app_setup") or os.environ.get(VARIABLE)):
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
    function()
