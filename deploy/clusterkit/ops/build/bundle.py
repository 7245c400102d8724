"""Build a bundle: a single file with the Debian packages that offline hosts need.

A bundle is a tar archive of packages, their apt index, and ``bundle.json`` with the Debian release and the
architecture. It includes all dependencies down to libc, and each host installs the ones that it lacks.
"""

import json
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Sequence

from clusterkit.ops.build import images
from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import DeployError, PreflightError

#: Relative to the checkout.
FOLDER: Final = Path(".cluster") / "bundles"
_METADATA: Final = "bundle.json"
#: Seconds. Downloading about 130 packages (70 MB) usually takes 10 to 30.
_TIMEOUT: Final = 1800
_TAIL_LINES: Final = 15

# Runs in a Debian container. Each argument is a package, or alternatives separated by | of which the first
# available one is used. The bundle goes to stdout, and all other output to stderr.
_SCRIPT: Final = r"""
set -eu
exec 3>&1 >&2
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8
apt-get update --quiet
names=
for wanted; do
    found=
    for name in $(echo "$wanted" | tr '|' ' '); do
        if apt-cache show "$name" >/dev/null 2>&1; then found=$name; break; fi
    done
    [ -n "$found" ] || { echo "this release has no package $wanted"; exit 1; }
    names="$names $found"
done
mkdir -p /bundle/partial
cd /bundle
chown _apt partial
# Resolve against an empty dpkg status, so that the bundle works whatever a host has installed.
apt-get install --assume-yes --quiet --download-only --no-install-recommends \
    --option=Dir::State::status=/dev/null --option=Dir::Cache::archives=/bundle $names
rm -rf partial lock
for file in *.deb; do
    # apt writes an epoch's colon as %3a in the file name, but would decode it when opening the file.
    plain=$(echo "$file" | sed 's/_[0-9]*%3a/_/')
    [ "$plain" = "$file" ] || mv "$file" "$plain"
    dpkg-deb --field "$plain"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' \
        "$plain" "$(stat --format %s "$plain")" "$(sha256sum "$plain" | cut -d ' ' -f 1)"
done > Packages
. /etc/os-release
printf '{"release": "%s", "architecture": "%s", "packages": "%s"}\n' \
    "$VERSION_CODENAME" "$(dpkg --print-architecture)" "${names# }" > bundle.json
tar --create --numeric-owner --owner=0 --group=0 --mode=u=rwX,go=rX bundle.json Packages *.deb >&3
"""


@dataclass(frozen=True)
class Bundle:
    """An archive of Debian packages for offline hosts.

    ``packages`` lists the requested packages. The archive also contains their dependencies.
    """

    path: Path
    release: str
    architecture: str
    packages: tuple[str, ...]


def build(
    root: Path, release: str, wanted: Sequence[Sequence[str]], report: Callable[[str], None] = lambda _: None
) -> Bundle:
    """Download packages of Debian ``release`` (such as ``trixie``) and their dependencies into a bundle.

    Each item of ``wanted`` lists alternatives, of which the first available one is used. The architecture is
    that of the Docker engine. An existing bundle for the release is replaced.

    Raises:
        PreflightError: Docker or the release's base image is unavailable.
        DeployError: the download failed.
    """
    folder = root / FOLDER
    folder.mkdir(parents=True, exist_ok=True)
    images.ensure_engine(root / ".cluster" / "dockerd.log", report)
    image = images.ensure_base(release, report)
    report(f"fetching packages of Debian {release}")
    unfinished = folder / f"{release}.part"
    command = ["docker", "run", "--rm", "--interactive", image, "sh", "-s", "--"]
    command += ["|".join(names) for names in wanted]
    what = f"a bundle for Debian {release}"
    with unfinished.open("wb") as file:
        done = images.run_build(command, what, _TIMEOUT, input=_SCRIPT, stdout=file, stderr=subprocess.PIPE)
    if done.returncode:
        lines = done.stderr.strip().splitlines()[-_TAIL_LINES:]
        raise DeployError(
            f"cannot build {what}:\n" + "\n".join(f"  {line}" for line in lines),
            next_step="build the bundle on a machine that can reach Debian's package repositories",
        )
    return read(durable.move(unfinished, folder / f"{release}.tar"))


def read(path: Path) -> Bundle:
    """Read the metadata of a Debian package bundle. Raise `PreflightError` if it is missing or invalid."""
    try:
        with tarfile.open(path) as tar:
            # The metadata is the first member, so the rest of the archive need not be read.
            first = tar.next()
            file = tar.extractfile(first) if first and first.name == _METADATA else None
            if file is None:
                raise PreflightError(
                    f"{path} is not a bundle of Debian packages",
                    next_step="create one with clusterkit bundle",
                )
            metadata = json.load(file)
    except (OSError, tarfile.TarError) as error:
        raise PreflightError(
            f"{path} is not a bundle of Debian packages: {error}",
            next_step="create one with clusterkit bundle",
        ) from error
    return Bundle(path, metadata["release"], metadata["architecture"], tuple(metadata["packages"].split()))
