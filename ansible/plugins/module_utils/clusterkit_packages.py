"""Detects which distribution packages are installed."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

# Argument specification for one item of the `packages` option.
PACKAGE: dict[str, Any] = {
    "names": {"type": "list", "elements": "str", "required": True},
    "provides": {"type": "list", "elements": "path", "default": []},
}

_LIST = ["dpkg-query", "--show", "--showformat=${db:Status-Status}\t${Package}\t${Provides}\n"]


def found(packages: list[Mapping[str, Any]]) -> dict[str, str]:
    """Map each package's first name to evidence that it is installed, or to an empty string.

    The evidence is the first existing path in `provides` or, if that is empty, the installed package's name.
    """
    by_name = {} if all(package["provides"] for package in packages) else _installed()
    return {
        package["names"][0]: next(
            (path for path in package["provides"] if Path(path).exists())
            if package["provides"]
            else (by_name[name] for name in package["names"] if name in by_name),
            "",
        )
        for package in packages
    }


def _installed() -> dict[str, str]:
    """Map package names, including virtual ones (Provides), to the installed package.

    Debian 13 has `libmagic1t64` where Debian 12 had `libmagic1`, and installs it under both names.
    """
    try:
        listed = subprocess.run(_LIST, capture_output=True, text=True, check=False).stdout
    except FileNotFoundError:  # not a dpkg-based distribution
        return {}
    names: dict[str, str] = {}
    for line in listed.splitlines():
        status, package, provided = line.split("\t")
        if status == "installed":
            others = [one.split()[0] for one in provided.split(",") if one.strip()]
            names |= dict.fromkeys([*others, package], package)
    return names
