"""Generates option documentation from the modules' argument specifications."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import yaml

_UTILS = Path(__file__).parents[1] / "module_utils"
_SERVICES = runpy.run_path(str(_UTILS / "clusterkit_service_options.py"))
_FILES = runpy.run_path(str(_UTILS / "clusterkit_files.py"))
_DOCUMENTED_KEYS = ("description", "type", "elements", "required", "default", "choices")


def _documented(options: dict[str, Any]) -> dict[str, Any]:
    return {
        name: {
            **{key: option[key] for key in _DOCUMENTED_KEYS if key in option},
            **({"suboptions": _documented(option["options"])} if "options" in option else {}),
        }
        for name, option in options.items()
    }


def _fragment(options: dict[str, Any]) -> str:
    return yaml.safe_dump({"options": _documented(options)}, sort_keys=False)


class ModuleDocFragment:
    """Option documentation shared by modules. Ansible reads the fragment `clusterkit.files` from FILES."""

    FILES = _fragment({"directories": _FILES["DIRECTORIES"], "files": _FILES["FILES"]})
    SERVICES = _fragment(
        {**_SERVICES["SERVICES"], "directories": _FILES["DIRECTORIES"], "files": _FILES["FILES"]}
    )
    CONTROL = _fragment(_SERVICES["CONTROL"])
