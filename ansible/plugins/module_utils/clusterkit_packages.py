"""Detects which distribution packages are installed."""

from __future__ import annotations

import gzip
import os
import re
import subprocess
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

# Argument specification for one item of the `packages` option.
PACKAGE: dict[str, Any] = {
    "names": {"type": "list", "elements": "str", "required": True},
    "provides": {"type": "list", "elements": "path", "default": []},
}

_LIST = ["dpkg-query", "--show", "--showformat=${db:Status-Status}\t${Package}\t${Provides}\n"]
_SERVERS = ("rabbitmq-server", "valkey-server")
_DOCUMENTATION = Path("/usr/share/doc")


def found(packages: list[Mapping[str, Any]]) -> dict[str, str]:
    """Return a dict that shows which `packages` are installed, keyed by each package's first name.

    Each package is a dict with `names` (alternative package names) and `provides` (file paths). The value is
    the first of those paths that exists or, if `provides` is empty, the installed package's name in dpkg.
    The value is an empty string if the package is not installed.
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


def server_versions(packages: Collection[str]) -> dict[str, dict[str, Any]]:
    """Return the servers among `packages` whose version is known, each as `described`."""
    return {name: details for name in _SERVERS if name in packages and (details := described(name))}


def described(package: str) -> dict[str, Any] | None:
    """Return the `version` of a package that is `installed`, or else of apt's candidate; None if unknown.

    `fixed` has the CVE ids in the installed package's changelog, where a distribution lists its backports.
    `update` is the version to which apt would upgrade the installed package, or "".
    """
    version = _output("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", package)
    candidate = re.search(r"Candidate: (\d\S*)", _output("apt-cache", "policy", package))
    if not version.startswith("installed "):
        return {"version": candidate[1], "installed": False, "fixed": []} if candidate else None
    try:
        changelog = gzip.decompress((_DOCUMENTATION / package / "changelog.Debian.gz").read_bytes())
    except OSError:  # minimal images have no documentation
        changelog = b""
    fixed = sorted({cve.decode() for cve in re.findall(rb"CVE-\d{4}-\d+", changelog)})
    version = version.removeprefix("installed ")
    update = candidate[1] if candidate and candidate[1] != version else ""
    return {"version": version, "installed": True, "fixed": fixed, "update": update}


def _output(*command: str) -> str:
    try:
        environment = {**os.environ, "LC_ALL": "C"}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False).stdout
    except FileNotFoundError:  # not a dpkg-based distribution
        return ""


def _installed() -> dict[str, str]:
    """Map each installed package name, and each virtual name that a package provides, to that package.

    For example, `libmagic1` maps to `libmagic1t64` on Debian 13.
    """
    names: dict[str, str] = {}
    for line in _output(*_LIST).splitlines():
        status, package, provided = line.split("\t")
        if status == "installed":
            others = [provision.split()[0] for provision in provided.split(",") if provision.strip()]
            names |= dict.fromkeys([*others, package], package)
    return names
