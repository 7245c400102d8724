"""Detects a service that was started with other files than those that were deployed.

A deployment lists the checksums of a service's files. Every start of the service, whoever causes it, checks
that list and records the files that differ. The record outlasts a repair of the files, until the next start.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

# The shell command that writes the record: a `path: FAILED` line for each file that differs or is missing.
CHECK = "sha256sum --check --quiet {checksums} >{record} 2>/dev/null"


def listing(service: Mapping[str, Any], files: Iterable[Mapping[str, Any]]) -> str:
    """Return the checksums of those `files` that `service` reads. Raise ValueError if one is not listed."""
    contents = {str(file["path"]): file["content"] for file in files}
    if unknown := set(service["reads"]) - contents.keys():
        raise ValueError(f"{service['name']} reads {min(unknown)}, which is not among the files of its set")
    return "".join(line(path, contents[path]) for path in service["reads"])


def line(path: Path | str, content: str) -> str:
    """Return the line that `sha256sum` prints for the file `path` with this content."""
    return f"{hashlib.sha256(content.encode()).hexdigest()}  {path}\n"


def started_edited(record: Path) -> bool:
    """Return whether `record` names a file. A service that has never started has no record."""
    try:
        return record.stat().st_size > 0
    except FileNotFoundError:
        return False
