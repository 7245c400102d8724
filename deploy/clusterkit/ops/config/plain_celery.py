"""The exported files that connect a Celery program without a change to its code or its packages.

The export's folder goes on `PYTHONPATH`. It holds the runtime and the runtime's dependencies as plain files,
because Python caches no bytecode for an archive.
"""

from importlib import metadata, resources
from pathlib import Path
from typing import Final
lazy from collections.abc import Mapping

from clusterkit.ops.common import durable
from clusterkit.ops.config.producer_guide import CLUSTER_FILE
from clusterkit.runtime import __version__
from clusterkit.runtime.core.config import url_variables
lazy from clusterkit.ops.inventory.model import Producer
lazy from clusterkit.runtime.contract.cluster_file import ClusterFile

_PACKAGE: Final = "cluster_celery"
#: What the runtime needs besides Celery. Both are pure Python.
_LIBRARIES: Final = ("redis", "packaging")
#: Any Python 3 must be able to parse this file.
_INIT: Final = f'''\
"""Connects this program to a cluster. `clusterkit producer export` replaces this package."""

import os
import sys

if sys.version_info < (3, 11):
    raise ImportError(
        "this clusterkit export needs Python 3.11 or later, but the program runs on Python %d.%d;"
        " upgrade Python, or keep the export that you had before" % sys.version_info[:2]
    )

from importlib import metadata
from pathlib import Path

CLUSTER_FILE = Path(__file__).resolve().parents[1] / "{CLUSTER_FILE}"
LIBRARIES = os.path.join(os.path.dirname(__file__), "libraries")
# Last, so that the program's own packages take precedence.
sys.path.append(LIBRARIES)

if int(metadata.version("redis").partition(".")[0]) < 5:
    raise ImportError(
        "this clusterkit export needs redis-py 5 or later, but the program has %s;"
        " upgrade the package redis, or remove it to use the export's copy" % metadata.version("redis")
    )
'''
_NAMESPACE: Final = f'''\
"""Makes `clusterkit.runtime` the export's copy, unless the program has installed a newer version."""

from {_PACKAGE} import LIBRARIES  # first: it checks Python's version, and provides `packaging`

import os
import pkgutil
from importlib import metadata

from packaging.version import Version

__path__ = pkgutil.extend_path([], __name__)
if not any(
    Version(installed.version) > Version("{__version__}")
    for name in ("celery-clusterkit-runtime", "celery-clusterkit")
    for installed in metadata.distributions(name=name)
):
    __path__.insert(0, os.path.join(LIBRARIES, __name__))
'''
_LOADER: Final = '''\
"""The loader that `celery.env` selects. It connects every Celery app of the process."""

from clusterkit.runtime.services import loader

from . import CLUSTER_FILE


class Loader(loader.Loader):
    path = CLUSTER_FILE
'''
_SETTINGS: Final = '''\
"""Connects the app that passes this module to `config_from_object`."""

from clusterkit.runtime.services import loader as _loader

from . import CLUSTER_FILE as _FILE

globals().update(_loader.settings(_FILE))
'''


def variables(
    producer: Producer, file: ClusterFile, folder: str, environment: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return the variables that connect a program to the cluster. Its export is in ``folder``.

    Of the inventory's ``environment``, only the variables that stand for the cluster's URLs are exported.
    """
    results = file.result_url if producer.results else "disabled"
    return {
        **url_variables.resolved(environment or {}, file.to_json()),
        # The loader ignores these URLs. They serve the app's own code, and make an app with another loader
        # fail with ACCESS_REFUSED, instead of using its old broker.
        "CELERY_BROKER_URL": file.broker_url,
        **({} if file.app_backend else {"CELERY_RESULT_BACKEND": results}),
        "CELERY_LOADER": f"{_PACKAGE}.loader:Loader",
        "PYTHONPATH": folder,
    }


def texts(
    producer: Producer, file: ClusterFile, folder: str, environment: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return `celery.env` with the `variables`, and any client certificate, by file name."""
    lines = (f"{name}={value}\n" for name, value in variables(producer, file, folder, environment).items())
    certificate = {"client.pem": file.client_certificate} if file.client_certificate else {}
    return {"celery.env": "".join(lines), **certificate}


def code() -> dict[str, bytes]:
    """Return an export's Python files by relative path. They are the same for all producers."""
    paths = (path for name in _LIBRARIES for path in metadata.files(name) or () if path.suffix != ".pyc")
    libraries = {str(path): path.read_binary() for path in paths}
    # Before Python 3.11.3, as on Debian 12, redis-py imports this backport for its asyncio client.
    libraries["async_timeout.py"] = b"from asyncio import timeout\n"
    runtime = Path(str(resources.files("clusterkit.runtime")))
    for path in _files(runtime):
        libraries[f"clusterkit/runtime/{path.relative_to(runtime)}"] = path.read_bytes()
    own = {"__init__.py": _INIT, "loader.py": _LOADER, "settings.py": _SETTINGS, ".gitignore": "*\n"}
    return {
        "clusterkit.py": _NAMESPACE.encode(),
        **{f"{_PACKAGE}/{name}": text.encode() for name, text in own.items()},
        **{f"{_PACKAGE}/libraries/{name}": content for name, content in libraries.items()},
    }


def _files(top: Path) -> list[Path]:
    """Return the files below ``top``, without bytecode and what a build of the wheel has left."""
    files = []
    for folder, folders, names in top.walk():
        folders[:] = [name for name in folders if name not in {"__pycache__", "build"} and "egg-" not in name]
        files += [folder / name for name in names]
    return sorted(files)


def write_code(folder: Path) -> list[Path]:
    """Update `code` in the export in ``folder``, and return its top-level paths.

    Unchanged files stay in place, because a running program may still import them.
    """
    files = {folder / name: content for name, content in code().items()}
    for path in set(_files(folder / _PACKAGE)) - files.keys():
        path.unlink()
    changed = [path for path, content in files.items() if not path.exists() or path.read_bytes() != content]
    for path in changed:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(files[path])
    if changed:
        durable.flush_tree(folder)
    return [folder / "clusterkit.py", folder / _PACKAGE]
