"""Read what a Dockerfile says about the app: its Python, its variables, its command and its files."""

import contextlib
import copy
import json
import posixpath
import re
import shlex
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import Final

from clusterkit.ops.build.declared import shell
from clusterkit.ops.inventory import env_files

#: An image such as `python:3.13-slim` or `uv:python3.13-trixie`.
_PYTHON: Final = re.compile(r"\bpython:?(3\.\d+)")


@dataclass
class Image:
    """A stage of a Dockerfile. ``files`` pairs paths in the container with their sources in the project."""

    base: str = ""
    workdir: str = "/"
    entrypoint: str = ""
    command: str = ""
    installs_packages: bool = False
    variables: dict[str, str] = field(default_factory=dict)
    files: list[tuple[str, Path]] = field(default_factory=list)
    runs: list[list[str]] = field(default_factory=list)
    """The words of each RUN command, also of the stages that files come from. A `.txt` file is its source."""

    @property
    def python(self) -> str:
        """The Python version of the base image, such as `3.13`, or ""."""
        match = _PYTHON.search(self.base)
        return match[1] if match else ""

    def source_of(self, program: str) -> Path | None:
        """Return the project's file that the container has as ``program``, if any."""
        for folder in (self.workdir, "/usr/local/bin", "/usr/bin"):
            path = PurePosixPath(folder, program)
            for target, source in reversed(self.files):
                with contextlib.suppress(ValueError, OSError):  # outside of the target, or no file name
                    if (file := source / path.relative_to(target)).is_file():
                        return file
        return None


def read(file: Path, context: Path, target: str, arguments: dict[str, str]) -> Image:  # noqa: C901 - one case each
    """Return the stage ``target`` of ``file``, or its last. Raise `OSError` if the file cannot be read."""
    stages: dict[str, Image] = {}
    image = Image()
    for _, line in shell.lines(file.read_text("utf-8-sig", "replace")):
        instruction, _, text = line.strip().replace("\t", " ").partition(" ")
        with contextlib.suppress(ValueError, TypeError):
            text = shlex.join(json.loads(text)) if text.lstrip().startswith("[") else text
        words = [env_files.expand(word, arguments | image.variables) for word in chain(*shell.split(text))]
        pairs = dict(word.split("=", 1) for word in words if "=" in word)
        match instruction.upper(), [word for word in words if not word.startswith("--")]:
            case "FROM", [base, *alias]:
                image = copy.deepcopy(stages.get(base, Image(base)))
                stages |= dict.fromkeys(alias[1:], image)
            case "ARG", _:
                arguments = pairs | arguments
            case "ENV", [name, *_]:
                image.variables |= pairs if "=" in name else {name: " ".join(words[1:])}
            case "WORKDIR", [folder]:
                image.workdir = posixpath.join(image.workdir, folder)
            case "COPY" | "ADD", [*sources, destination] if "--from" not in pairs:
                place = posixpath.join(image.workdir, destination)
                for source in (context / name.lstrip("/") for name in sources):
                    image.files += [(f"{place}/{source.name}", source), (place, source)]
            case "COPY", _ if pairs.get("--from") in stages:
                image.runs = stages[pairs["--from"]].runs + image.runs
            case "ENTRYPOINT", _:
                image.entrypoint = text
            case "CMD", _:
                image.command = text
            case "RUN", _:
                image.installs_packages |= bool({"apt", "apt-get", "apk"}.intersection(words))
                for command in shell.split(text):
                    expanded = (env_files.expand(word, arguments | image.variables) for word in command)
                    image.runs.append([_resolved(word, image, context) for word in expanded])
    return stages.get(target, image)


def _resolved(word: str, image: Image, context: Path) -> str:
    if not word.endswith(".txt") or env_files.UNKNOWN in word:
        return word
    mounted = context / word.lstrip("/")  # as by `RUN --mount=type=bind`
    return str(image.source_of(word) or (mounted if mounted.is_file() else word))
