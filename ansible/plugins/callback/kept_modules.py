"""Ansible callback: keep what Ansible makes of modules for later runs, and their compiled code on the hosts.

Ansible packs each module with its libraries in every run, and Python compiles all of that in every task:
half of the processor time that a task takes on its host. So the packages are kept for later runs, with some
lines in front that unpack them into a folder which stays on the host. There Python keeps compiled code by
itself, for whichever version it is.

Where Ansible has its packages, and how, is its own affair (ansible-core 2.19 and 2.21). If it has them
elsewhere, nothing is kept; if their class changes, Ansible warns and goes on without this.
"""

from __future__ import annotations

import base64
import hashlib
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

# Names the folder on the hosts. Without it modules run on this machine, and it is beside the packages.
_VARIABLE = "CLUSTERKIT_KEPT_MODULES"
_ANSIBLE = Path(__file__).parents[2]
# Of other versions of the modules; a run that began with them may still go on.
_KEPT_FOR = 24 * 3600
# What is imported first of all that is packed. A folder of somebody else might hold anything: it is not used.
# What cannot be written, or is missing there, comes out of the package, as without this.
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
    os.utime(folder)  # in use: a module may run for hours, and needs some of it when it ends
    with zipfile.ZipFile(__loader__.archive) as package:
        for one in package.infolist():
            path = os.path.join(folder, one.filename)
            # A host that lost its power may have a file without what was written to it.
            is_there = os.path.exists(path) and os.path.getsize(path) == one.file_size
            if one.filename != "sitecustomize.py" and not is_there:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                with open(f"{path}.{os.getpid()}", "wb") as file:
                    file.write(package.read(one))
                os.replace(file.name, path)
    return folder

try:
    import gc, sys
    gc.set_threshold(200_000)  # as in bin/ansible-playbook
    sys.path.insert(0, _unpacked(FOLDER))
    __path__ = [sys.path[0] + "/ansible", *__path__]
except (AttributeError, OSError):
    pass
"""


def state() -> str:
    """Return what is another for other modules, or another Ansible."""
    sources = [*_ANSIBLE.glob("library/*.py"), *_ANSIBLE.glob("plugins/module_utils/*.py"), Path(__file__)]
    found = hashlib.sha256(version("ansible-core").encode())
    for path in sorted(sources):
        found.update(path.read_bytes())
    return found.hexdigest()[:16]


def staying(package: bytes, folder: str) -> bytes:
    """Return a package (a zip archive) that is unpacked into ``folder`` of the host that it gets to."""
    lines = _UNPACK.replace("KEPT_FOR", str(_KEPT_FOR)).replace("FOLDER", repr(folder)).encode()
    made = io.BytesIO()
    with (
        zipfile.ZipFile(io.BytesIO(package)) as before,
        zipfile.ZipFile(made, "w", zipfile.ZIP_DEFLATED) as now,
    ):
        for info in before.infolist():
            content = before.read(info)
            if info.filename == _FIRST:
                content += lines
            now.writestr(info, content)
    return made.getvalue()


class CallbackModule(CallbackBase):
    """Has Ansible find the packages of earlier runs, and prepares those that a run adds."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "kept_modules"

    def v2_playbook_on_start(self, _playbook: Any) -> None:
        """Put the folder where Ansible has that of the run."""
        name, there = state(), os.environ.get(_VARIABLE, "")
        own = Path(constants.config.get_config_value("ANSIBLE_HOME"), "modules")
        folder = own / f"{name}-{'hosts' if there else 'here'}"
        unpacked = str(Path(there or own / "unpacked", name))
        if not folder.exists():
            folder.mkdir(parents=True, exist_ok=True)  # other clusters have it, too
            for other in own.iterdir():
                # What is unpacked modules look after themselves: some may run there now.
                if other.name != "unpacked" and other.stat().st_mtime < time.time() - _KEPT_FOR:
                    shutil.rmtree(other, ignore_errors=True)
        os.utime(folder)  # another run that cleans up sees that it is in use
        for path in folder.iterdir():
            # Another run may be writing or renaming a `-part` file.
            if not path.name.endswith((".lock", "-part")) and not path.stat().st_size:
                path.unlink()  # this machine lost its power before all was on its disk
        Path(constants.DEFAULT_LOCAL_TMP, "ansiballz_cache").symlink_to(folder)
        dump = _CachedModule.dump

        def prepare_and_dump(package: Any, path: str) -> None:
            data = base64.b64encode(staying(base64.b64decode(package.zip_data), unpacked))
            # The instance is frozen. Ansible sends it to the host next, so the first task gains, too.
            object.__setattr__(package, "zip_data", data)
            dump(package, path)

        # Ansible has no hook between building a package and sending it. Its workers are forked after this.
        _CachedModule.dump = prepare_and_dump
