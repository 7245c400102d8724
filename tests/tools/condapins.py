"""Write lock files of conda-forge packages, for `make requirements`.

`condapins.py SPECS LOCK` resolves the match specs in SPECS. Without arguments, it pins the interpreters.
"""

import asyncio
import json
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Final

import rattler
from rattler.exceptions import SolverError

from clusterkit.ops.build import conda
from clusterkit.ops.build.interpreter import LOCK
from clusterkit.ops.inventory.model.fields import PYTHONS

#: Dependencies that the servers never load. Erlang's package requires Perl: 13 MB and 2,500 files.
_UNUSED: Final = frozenset({"perl", "libxcrypt"})


async def _solve(specs: list[str], subdir: str, unused: Collection[str]) -> dict[str, str]:
    system = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in (("__glibc", conda._GLIBC), ("__linux", "4.18"), ("__unix", "0"))
    ]
    platforms = [rattler.Subdir(subdir), rattler.Subdir("noarch")]
    records = await rattler.solve([conda._channel()], specs, platforms=platforms, virtual_packages=system)
    return {
        f"{record.subdir}/{record.file_name}": record.sha256.hex()
        for record in records
        if record.sha256 and record.name.normalized not in unused
    }


def solve(
    specs: list[str], required: Collection[str], unused: Collection[str] = ()
) -> dict[str, dict[str, str]]:
    """Resolve match specs. Return platform -> URL path -> SHA-256, without the packages named in ``unused``.

    A platform without a solution is omitted with a warning, unless it is among the ``required`` ones.
    """
    solved = {}
    for subdir in conda.PLATFORMS.values():
        try:
            solved[subdir] = asyncio.run(_solve(specs, subdir, unused))
        except SolverError as error:
            if subdir in required:
                raise
            sys.stderr.write(f"warning: no packages pinned for {subdir}: {error}\n")
    return solved


def _pin(specs_file: Path, lock: Path) -> None:
    lines = (line.partition("#")[0].strip() for line in specs_file.read_text(encoding="utf-8").splitlines())
    solved = solve([line for line in lines if line], json.loads(lock.read_bytes()), _UNUSED)
    lock.write_text(json.dumps(solved, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _pin_interpreters() -> None:
    before = json.loads(LOCK.read_bytes())
    # The ABI's build string excludes the free-threaded builds.
    specs = {
        python: [f"python {python}.*", f"python_abi {python}.* *_cp{python.replace('.', '')}"]
        for python in PYTHONS
    }
    solved = {python: solve(specs[python], before.get(python, {})) for python in PYTHONS}
    LOCK.write_text(json.dumps(solved, indent=2, sort_keys=True) + "\n", encoding="utf-8")


if __name__ == "__main__":
    if sys.argv[1:]:
        _pin(*map(Path, sys.argv[1:]))
    else:
        _pin_interpreters()
