"""Select the wheels for Flower and the metrics exporter.

Neither service imports the app, so both use the package versions that clusterkit pins, not the app's.
"""

import hashlib
import re
import zipfile
from typing import Final
lazy from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clusterkit.ops.build.wheels import metadata, name_of
from clusterkit.ops.state.sharing import layer

_PACKAGES: Final = ("celery", "flower", "packaging", "prometheus-client", "redis")
#: A dependency that belongs to no extra.
_DEPENDENCY: Final = re.compile(r"^Requires-Dist: (?!.*\bextra\b)(.*\S)", re.MULTILINE)


def wheels(kit: Path) -> list[Path]:
    """Return the wheels of Flower, the metrics exporter and their dependencies from the folder ``kit``."""
    offered = {name_of(path): path for path in kit.glob("*.whl")}
    wheels = [offered.pop(name) for name in _PACKAGES]
    for wheel in wheels:  # dependencies are appended during the loop
        # The folder lacks the dependencies of other platforms, so markers need no evaluation.
        names = (canonicalize_name(Requirement(line).name) for line in _DEPENDENCY.findall(metadata(wheel)))
        wheels += [offered.pop(name) for name in names if name in offered]
    return sorted(wheels)


def environment(archive: Path) -> str:
    """Return the directory, below `releases`, into which a host installs these wheels of a release's archive.

    The name depends on the host's platform and on the files in these wheels, but not on the app.
    """
    files = []
    for _, file in layer.members(archive, "helpers/"):
        with zipfile.ZipFile(file) as wheel:
            files += [(member.filename, member.file_size, member.CRC) for member in wheel.infolist()]
    key = repr((archive.stem.partition("-")[2], sorted(files)))
    return f"environments/{hashlib.sha256(key.encode()).hexdigest()[:12]}"
