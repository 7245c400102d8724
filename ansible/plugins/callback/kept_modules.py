"""Ansible callback that caches AnsiballZ module archives between runs, and their bytecode on the hosts.

Ansible zips each module with its libraries in every run, and the host compiles them in every task. Compiling
takes half of a task's CPU time on the host. This plugin keeps the archives, and adds code that unpacks them
into a persistent directory on the host, where Python caches the bytecode as usual.

The plugin relies on internals of ansible-core 2.22. If they have changed, it raises an error;
Ansible then warns and continues without the cache.

No setting of Ansible avoids the compilation. Shipping compiled code would triple the archives and fit only
one Python version, and Mitogen 0.3.54 is no faster.
"""

from __future__ import annotations

import base64
import hashlib
import inspect
import io
import os
import shutil
import time
import zipfile
from importlib.metadata import version
from pathlib import Path
from typing import Any

from ansible.executor.module_common import _CachedModule

from ansible import constants
from ansible.plugins.callback import CallbackBase

# The cache directory on the hosts. If unset, modules run locally and are unpacked beside the packages.
_VARIABLE = "CLUSTERKIT_KEPT_MODULES"
_ANSIBLE = Path(__file__).parents[2]
# Seconds to keep other versions of the modules, which a running playbook may still be using.
_KEPT_FOR = 24 * 3600
# The first file that a package imports; _UNPACK is appended to it. That code ignores a directory owned by
# another user, and falls back to the zip archive for files that are missing or cannot be written.
_FIRST = "ansible/__init__.py"
_UNPACK = """

def _unpacked(folder):
    import os, shutil, time, zipfile
    if not os.path.isdir(folder):
        os.makedirs(folder, 0o700, exist_ok=True)
        for other in os.scandir(os.path.dirname(folder)):
            if other.is_dir() and other.stat().st_mtime < time.time() - KEPT_FOR:
                shutil.rmtree(other.path, ignore_errors=True)
    if os.stat(folder).st_uid != os.getuid():
        raise PermissionError(folder)
    os.utime(folder)  # in use: a module may run for hours, and needs some of it when it exits
    with zipfile.ZipFile(__loader__.archive) as package:
        for member in package.infolist():
            path = os.path.join(folder, member.filename)
            # A host that lost its power may have a file without what was written to it.
            is_there = os.path.exists(path) and os.path.getsize(path) == member.file_size
            if member.filename != "sitecustomize.py" and not is_there:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                with open(f"{path}.{os.getpid()}", "wb") as file:
                    file.write(package.read(member))
                os.replace(file.name, path)
    return folder

try:
    import atexit, dataclasses, gc, sys
    vars(dataclasses).setdefault("_is_type", None)  # for Python 3.15, as in bin/ansible-playbook
    atexit.register(gc.freeze)
    gc.set_threshold(200_000)  # as in bin/ansible-playbook
    sys.path.insert(0, _unpacked(FOLDER))
    __path__ = [sys.path[0] + "/ansible", *__path__]
except (AttributeError, OSError):
    pass
"""


def sources_digest() -> str:
    """Return a digest of the module sources and the Ansible version."""
    sources = [*_ANSIBLE.glob("library/*.py"), *_ANSIBLE.glob("plugins/module_utils/*.py"), Path(__file__)]
    digest = hashlib.sha256(version("ansible-core").encode())
    for path in sorted(sources):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


def self_unpacking(package: bytes, folder: str) -> bytes:
    """Return a copy of ``package`` (a zip archive) that unpacks itself into ``folder`` on the host."""
    lines = _UNPACK.replace("KEPT_FOR", str(_KEPT_FOR)).replace("FOLDER", repr(folder)).encode()
    made = io.BytesIO()
    with (
        zipfile.ZipFile(io.BytesIO(package)) as before,
        zipfile.ZipFile(made, "w", zipfile.ZIP_DEFLATED) as now,
    ):
        first = before.getinfo(_FIRST)  # raises KeyError if Ansible has changed the layout
        for info in before.infolist():
            content = before.read(info)
            if info is first:
                content += lines
            now.writestr(info, content)
    return made.getvalue()


class CallbackModule(CallbackBase):
    """Caches zipped Ansible modules between runs, so that they are not rebuilt and recompiled each time."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "kept_modules"

    def v2_playbook_on_start(self, _playbook: Any) -> None:
        """Replace Ansible's per-run cache of zipped modules with a symlink to a persistent directory."""
        if (
            list(inspect.signature(_CachedModule.dump).parameters) != ["self", "path"]
            or "zip_data" not in inspect.signature(_CachedModule).parameters
            or b"ansiballz_cache" not in Path(inspect.getfile(_CachedModule)).read_bytes()
        ):
            raise RuntimeError("this Ansible stores its modules in another way, so they are not cached")
        name, remote = sources_digest(), os.environ.get(_VARIABLE, "")
        own = Path(constants.config.get_config_value("ANSIBLE_HOME"), "modules")
        folder = own / f"{name}-{'hosts' if remote else 'here'}"
        unpacked = str(Path(remote or own / "unpacked", name))
        if not folder.exists():
            folder.mkdir(parents=True, exist_ok=True)  # shared with other clusters
            for other in own.iterdir():
                # Modules clean up `unpacked` themselves; some may be running from it now.
                if other.name != "unpacked" and other.stat().st_mtime < time.time() - _KEPT_FOR:
                    shutil.rmtree(other, ignore_errors=True)
        os.utime(folder)  # another run that cleans up sees that it is in use
        for path in folder.iterdir():
            # Another run may be writing or renaming a `-part` file.
            if not path.name.endswith((".lock", "-part")) and not path.stat().st_size:
                path.unlink()  # left empty by a power failure
        Path(constants.DEFAULT_LOCAL_TMP, "ansiballz_cache").symlink_to(folder)
        dump = _CachedModule.dump

        def prepare_and_dump(package: Any, path: str) -> None:
            data = base64.b64encode(self_unpacking(base64.b64decode(package.zip_data), unpacked))
            # The instance is frozen. Ansible sends it to the host next, so the first task gains, too.
            object.__setattr__(package, "zip_data", data)
            dump(package, path)

        # Ansible has no hook between building a package and sending it. Its workers are forked after this.
        _CachedModule.dump = prepare_and_dump
