"""Ansible action: run the `release_install` module and upload the wheels that the host lacks."""

from __future__ import annotations

import base64
import hashlib
import io
import tarfile
import tempfile
import zipfile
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
        file = archive.extractfile(member)
        folder, _, name = member.name.rpartition("/")
        if file and member.name == _APP:
            own = file.read().decode().split()
        elif folder == "python":
            python = member.name
        elif file and name.endswith(".whl"):
            with zipfile.ZipFile(file) as wheel:
                files = sorted((member.filename, member.file_size, member.CRC) for member in wheel.infolist())
            wheels[folder][member.name] = hashlib.sha256(repr((name, files)).encode()).hexdigest()[:32]
    return {
        "wheels": wheels[""],
        "app_wheels": own,
        "helper_wheels": wheels["helpers"],
        "interpreter": python,
    }


class ActionModule(ActionBase):
    """Runs the `release_install` module, and reruns the module after uploading any missing wheels."""

    def run(self, tmp: Any = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Install the release on the host, uploading wheels as needed, and return the module's result."""
        result: dict[str, Any] = super().run(tmp, task_vars)
        with tarfile.open(self._task.args["archive"]) as archive:
            arguments = {**self._task.args, **describe(archive)}
            small = [
                name for name in arguments["app_wheels"] if archive.getmember(name).size <= _MAX_INLINE_BYTES
            ]
            inline = io.BytesIO()
            _pack(archive, small, inline)
            encoded = base64.b64encode(inline.getvalue()).decode()
            found = self._execute_module(module_args={**arguments, "inline": encoded}, task_vars=task_vars)
            if "missing" in found:
                folder = self._connection._shell.tmpdir or self._make_tmp_path()  # noqa: SLF001 - as Ansible's do
                arguments["upload"] = f"{folder.rstrip('/')}/wheels.tar"
                try:
                    with tempfile.NamedTemporaryFile() as file:
                        _pack(archive, found["missing"], file)
                        file.flush()
                        self._transfer_file(file.name, arguments["upload"])
                    found = self._execute_module(module_args=arguments, task_vars=task_vars)
                finally:
                    self._remove_tmp_path(folder)
        return {**result, **found}


def _pack(archive: tarfile.TarFile, names: list[str], file: IO[bytes]) -> None:
    with tarfile.open(fileobj=file, mode="w") as part:
        for name in names:
            part.addfile(archive.getmember(name), archive.extractfile(name))
