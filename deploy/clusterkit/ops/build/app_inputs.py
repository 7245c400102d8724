"""An app's wheel, and the files that list or pin its dependencies."""

from dataclasses import dataclass, field
from functools import cached_property
lazy from pathlib import Path

from clusterkit.ops.build import requirements
from clusterkit.ops.build.private_files import Selection
lazy from clusterkit.ops.build.requirements import Line


@dataclass(frozen=True)
class App:
    """An app's wheel and the inputs for resolving its dependencies."""

    wheel: Path
    extras: str = ""
    """The requested extras, in pip's syntax: ``[worker,reports]``."""
    folder: Path | None = None
    """The project folder, if the wheel was built from one."""
    requirements: tuple[Path, ...] = ()
    """Requirements files or a ``pyproject.toml`` with further dependencies, for uv to read."""
    lock: Path | None = None
    """The project's own lock file. See `dependencies.files`."""
    remarks: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    """The requirements that `app_source` lists."""
    groups: tuple[str, ...] = ()
    """The dependency groups to install."""
    selection: Selection = field(default_factory=Selection)
    """Decides which files are private, also in sibling projects."""

    @cached_property
    def lines(self) -> dict[Path, list[Line]]:
        """The lines of each of the `requirements`, with those of the files that it includes."""
        return {file: requirements.read(file) for file in self.requirements}

    @property
    def lines_digest(self) -> str:
        """A digest of the files that have the `lines`."""
        return requirements.digest(line for lines in self.lines.values() for line in lines)

    @property
    def dependency_files(self) -> list[Path]:
        """The files besides the wheel that list or pin the app's dependencies."""
        names = ("pyproject.toml", "Pipfile") if self.groups or self.lock else ()
        paths = [*self.requirements, self.lock, *(self.folder / name for name in names if self.folder)]
        return [path for path in dict.fromkeys(paths) if path and path.exists()]
