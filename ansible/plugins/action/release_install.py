"""Ansible action: run the `release_install` module and upload the wheels that the host lacks."""

from __future__ import annotations

import base64
import fcntl
import hashlib
import json
import os
import tarfile
import zipfile
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import IO, Any

from ansible.plugins.action import ActionBase

# The archive member that names the app's own wheel.
_APP = "app.txt"
# App wheels up to this many bytes are sent with the first call, which usually avoids a second one.
_MAX_INLINE_BYTES = 2_000_000


def describe(archive: tarfile.TarFile) -> dict[str, Any]:
    """Return the module options `wheels`, `app_wheels`, `helper_wheels` and `interpreter` for an `archive`.

    A digest covers the files inside the wheel, not the wheel's bytes, because a rebuild changes timestamps.
    """
    wheels: dict[str, dict[str, str]] = {"": {}, "helpers": {}}
    own, python = [], ""
    for member in archive:
        folder, _, name = member.name.rpartition("/")
        if member.name == _APP:
            with _open(archive, member) as file:
                own = file.read().decode().split()
        elif folder == "python":
            python = member.name
        elif name.endswith(".whl"):
            with _open(archive, member) as file, zipfile.ZipFile(file) as wheel:
                files = sorted((member.filename, member.file_size, member.CRC) for member in wheel.infolist())
            wheels[folder][member.name] = hashlib.sha256(repr((name, files)).encode()).hexdigest()[:32]
    return {
        "wheels": wheels[""],
        "app_wheels": own,
        "helper_wheels": wheels["helpers"],
        "interpreter": python,
    }


def pack(archive: Path, names: Iterable[str], target: Path) -> None:
    """Write the tar file `target`, with the members `names` of `archive` as regular files."""
    with tarfile.open(archive) as whole, tarfile.open(target, "w") as part:
        for name in names:
            with _open(whole, whole.getmember(name)) as file:
                member = tarfile.TarInfo(name)
                member.size = file.seek(0, os.SEEK_END)
                file.seek(0)
                part.addfile(member, file)


def _open(archive: tarfile.TarFile, member: tarfile.TarInfo) -> IO[bytes]:
    """Open a member. A link leads to a file beside the archive (`clusterkit.ops.state.sharing.layer`)."""
    if member.issym():
        return Path(os.fsdecode(archive.name or "")).parent.joinpath(member.linkname).open("rb")
    if file := archive.extractfile(member):
        return file
    raise ValueError(f"{member.name} in the release's archive is not a file")


def _write_options(archive: Path, target: Path) -> None:
    """Write the module options that follow from `archive` to `target`, as JSON."""
    with tarfile.open(archive) as tar:
        options = describe(tar)
        small = [name for name in options["app_wheels"] if tar.getmember(name).size <= _MAX_INLINE_BYTES]
    pack(archive, small, target)
    target.write_text(json.dumps({**options, "inline": base64.b64encode(target.read_bytes()).decode()}))


def _shared(key: object, write: Callable[[Path], None]) -> Path:
    """Return a temporary file of this playbook. Of all hosts that pass the same `key`, one calls `write`."""
    path = Path(os.environ["CLUSTERKIT_UPLOADS"], hashlib.sha256(repr(key).encode()).hexdigest())
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            write(path.with_suffix(".part"))
            path.with_suffix(".part").replace(path)
    return path


class ActionModule(ActionBase):
    """Runs the `release_install` module, and reruns the module after uploading any missing wheels."""

    def run(self, tmp: Any = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Install the release on the host, uploading wheels as needed, and return the module's result."""
        result: dict[str, Any] = super().run(tmp, task_vars)
        archive = Path(self._task.args["archive"])
        options = json.loads(_shared(archive, partial(_write_options, archive)).read_bytes())
        arguments = {**self._task.args, **options}
        found = self._execute_module(module_args=arguments, task_vars=task_vars)
        if "missing" in found:
            missing = sorted(found["missing"])
            upload = _shared((archive, missing), partial(pack, archive, missing))
            folder = self._connection._shell.tmpdir or self._make_tmp_path()  # noqa: SLF001 - as Ansible's do
            arguments |= {"upload": f"{folder.rstrip('/')}/wheels.tar", "inline": ""}
            try:
                self._transfer_file(str(upload), arguments["upload"])
                found = self._execute_module(module_args=arguments, task_vars=task_vars)
            finally:
                self._remove_tmp_path(folder)
        return {**result, **found}
