#!/usr/bin/python
"""Ansible module: install a release, import its app once, and remove old releases."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import zipfile
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_files import read, replace
from ansible.module_utils.clusterkit_venv import Venv

DOCUMENTATION = r"""
---
module: release_install
short_description: Install a release and import its app
description:
  - Installs the release's dependencies into C(environments/DIGEST) in O(directory), unless they are there.
    The release gets a virtual environment with hard links to those files, and with the app's own wheel.
  - Imports the app, unless it was imported with the same options before. Then removes old releases, and the
    environments that no release and no process uses.
  - The action of the same name reads the archive on the control machine, sets O(wheels), O(app_wheels) and
    O(upload) or O(inline), and uploads only the wheels that the host lacks.
options:
  directory:
    description: Directory with one directory per release.
    type: path
    required: true
  id:
    description: Identifier of the release.
    type: str
    required: true
  archive:
    description: The release's archive on the control machine. With another name it is installed again.
    type: str
    required: true
  app:
    description: The Celery app, as after C(celery -A).
    type: str
    required: true
  cluster_file:
    description: Content of the cluster file with which the app is imported. Everybody can read it.
    type: str
    required: true
  app_environment:
    description: The app's environment variables, packed for C(clusterkit.runtime.base.environment).
    type: str
    default: ""
  outbox:
    description: Where the app's outbox is; empty for none.
    type: str
    default: ""
  user:
    description: User who imports the app; the user of the module when empty.
    type: str
    default: ""
  keep:
    description: Number of releases to keep. The current one and those with processes are always kept.
    type: int
    default: 5
  wheels:
    description: The digest of each wheel of the release, by file name.
    type: dict
    default: {}
  app_wheels:
    description: File names of the O(wheels) that are the app itself, and no part of the environment.
    type: list
    elements: str
    default: []
  upload:
    description: A tar file on the host with wheels of the release.
    type: path
  inline:
    description: The same as O(upload), in base64. For a small app this saves three SSH commands.
    type: str
    default: ""
attributes:
  check_mode:
    support: none
author:
  - clusterkit
"""

EXAMPLES = r"""
- name: Install the release
  release_install:
    directory: /opt/clusterkit/releases
    id: 1f0c2a9b7d3e
    archive: builds/1f0c2a9b7d3e-cp313-x86_64.tar
    app: tasks.app:app
    cluster_file: "{{ cluster_file | to_json }}"
    user: nobody
"""

RETURN = r"""
missing:
  description: File names of all wheels that O(upload) has to have. Nothing was changed.
  type: list
  elements: str
  returned: when the host lacks wheels
manifest:
  description: What C(clusterkit.runtime.manifest) printed, such as the names of the tasks.
  type: dict
  returned: success
current:
  description: Whether the link C(current) points at the release.
  type: bool
  returned: success
import_failed:
  description: The app cannot be imported; C(stderr) has the reason.
  type: bool
  returned: when the import failed
"""

_ENVIRONMENTS = "environments"
# The link from a release to its environment. A release that an earlier version of the kit installed has none.
_LINK = "environment"
# What services are started with (role service), and nothing of the operator's shell.
_VARIABLES = ("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8")


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


class Release:
    """A release on this host, as the module's options describe it."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self._releases = Path(options["directory"])
        self._path: Path = self._releases / options["id"]
        # Written after the import: a release without it is installed again. It is named after the archive,
        # because a virtual environment is of no use once the host has another Python.
        self.manifest = self._path / f"{Path(options['archive']).stem}.json"
        self._inputs = self._path / "import.sha256"

    def install(self) -> list[str]:
        """Install the environment and the release; or return the wheels that have to be uploaded first."""
        wheels, own = self._options["wheels"], self._options["app_wheels"]
        shared = {name: digest for name, digest in sorted(wheels.items()) if name not in own}
        python = self.manifest.stem.removeprefix(self._options["id"])
        place = Path(_ENVIRONMENTS, _digest([python, shared])[:12])
        environment = Venv(self._releases / place)
        current = Venv(self._releases / _ENVIRONMENTS / (self._releases / "current" / _LINK).resolve().name)
        if current.path == environment.path:  # so that its files are checked only once
            current = environment
        lacking = [name for name, digest in shared.items() if digest not in environment.intact]
        missing = [*own, *(name for name in lacking if shared[name] not in current.intact)]
        folder = self._path / "wheels"
        with _uploaded(self._options) as tar:
            if not set(missing) <= set(tar.getnames()):
                return missing
            folder.mkdir(parents=True, exist_ok=True)
            _extract(tar, missing, folder)
        if lacking:
            environment.install(shared, current, folder)
        for stale in (self._path / _LINK, *self._path.glob("*.json")):  # as for the host's previous Python
            stale.unlink(missing_ok=True)
        (self._path / _LINK).symlink_to(".." / place)
        release = Venv(self._path)
        release.clear()
        release.install(shared | wheels, environment, folder)  # the app's files win
        shutil.rmtree(folder)
        return []

    def _wanted_inputs(self) -> bytes:
        """Return a digest of everything besides the release that the result of the import depends on."""
        names = ("app", "cluster_file", "app_environment", "outbox")
        return _digest([self._options[name] for name in names]).encode()

    def is_imported(self) -> bool:
        """Return whether the app was imported with these options."""
        return self.manifest.exists() and bool(read(self._inputs) == self._wanted_inputs())

    def import_app(self) -> None:
        """Import the app, and write its manifest.

        Raises:
            subprocess.CalledProcessError: it cannot be imported.
        """
        options, python = self._options, "venv/bin/python"
        replace(self._path / "cluster-file", options["cluster_file"].encode(), 0o644)
        command = [
            *(["runuser", "-u", options["user"], "--"] if options["user"] else []),
            *("env", "-i", *_VARIABLES, f"CLUSTERKIT_CONFIG={self._path}/cluster-file"),
            *(f"CLUSTERKIT_HOME={self._releases.parent}", f"CLUSTERKIT_RELEASE={options['id']}"),
            *(
                [python, "-I", "-m", "clusterkit.runtime.base.environment"]
                if options["app_environment"]
                else []
            ),
            *(python, "-m", "clusterkit.runtime.manifest", options["app"]),
            *([options["outbox"]] if options["outbox"] else []),
        ]
        # The app's variables go through the standard input: everybody on the host can read command lines.
        given = options["app_environment"].encode()
        done = subprocess.run(command, cwd=self._path, input=given, capture_output=True, check=True)
        replace(self.manifest, json.dumps(json.loads(done.stdout), indent=1).encode(), 0o644)
        replace(self._inputs, self._wanted_inputs(), 0o600)  # the app's secrets are among the inputs

    def is_current(self) -> bool:
        """Return whether the link `current` points at the release."""
        return self._path.resolve() == (self._releases / "current").resolve()

    def prune(self) -> None:
        """Remove the oldest releases, then the environments of no release; nothing that a process runs."""
        spared = {self._path.name, (self._releases / "current").resolve().name, _ENVIRONMENTS}
        others = [
            path
            for path in self._releases.iterdir()
            if path.is_dir() and not path.is_symlink() and path.name not in spared
        ]
        others.sort(key=lambda path: path.stat().st_mtime, reverse=True)
        _remove_unused(others[max(self._options["keep"] - 2, 0) :])
        used = {link.resolve().name for link in self._releases.glob(f"*/{_LINK}")}
        _remove_unused([path for path in self._releases.glob(f"{_ENVIRONMENTS}/*") if path.name not in used])


def _uploaded(options: dict[str, Any]) -> tarfile.TarFile:
    """Open the uploaded wheels; the archive is empty if there are none."""
    if options["upload"]:
        return tarfile.open(options["upload"])
    content = base64.b64decode(options["inline"]) or bytes(tarfile.RECORDSIZE)
    return tarfile.open(fileobj=io.BytesIO(content))


def _extract(tar: tarfile.TarFile, names: list[str], folder: Path) -> None:
    for name in names:
        source = tar.extractfile(name)
        if source is None:
            raise ValueError(f"{name} in the release's archive is not a file")
        with (folder / Path(name).name).open("wb") as file:
            shutil.copyfileobj(source, file)


def _remove_unused(directories: list[Path]) -> None:
    """Remove the `directories` whose virtual environment no process was started from."""
    commands = []
    for path in Path("/proc").glob("[0-9]*/cmdline") if directories else ():
        with contextlib.suppress(OSError):  # the process has exited
            commands.append(path.read_bytes())
    for directory in directories:
        if not any(command.startswith(os.fsencode(f"{directory}/venv/")) for command in commands):
            # First what marks it as complete, in case this is interrupted.
            for mark in (*directory.glob("*.json"), *directory.glob("wheels.index")):
                mark.unlink()
            shutil.rmtree(directory, ignore_errors=True)


def _apply(release: Release) -> dict[str, Any]:
    if not release.manifest.exists() and (missing := release.install()):
        return {"changed": False, "missing": missing}
    changed = not release.is_imported()
    if changed:
        release.import_app()
        release.prune()
    manifest = json.loads(release.manifest.read_bytes())
    return {"changed": changed, "manifest": manifest, "current": release.is_current()}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "directory": {"type": "path", "required": True},
            "id": {"type": "str", "required": True},
            "archive": {"type": "str", "required": True},
            "app": {"type": "str", "required": True},
            "cluster_file": {"type": "str", "required": True},
            "app_environment": {"type": "str", "default": "", "no_log": True},
            "outbox": {"type": "str", "default": ""},
            "user": {"type": "str", "default": ""},
            "keep": {"type": "int", "default": 5},
            "wheels": {"type": "dict", "default": {}},
            "app_wheels": {"type": "list", "elements": "str", "default": []},
            "upload": {"type": "path"},
            "inline": {"type": "str", "default": "", "no_log": True},  # too long for a log
        }
    )
    umask = os.umask(0o022)  # every service's user reads a release
    try:
        result = _apply(Release(module.params))
    except subprocess.CalledProcessError as error:
        stderr = error.stderr.decode(errors="replace")
        module.fail_json(msg=f"exit status {error.returncode}", stderr=stderr, import_failed=True)
    except (OSError, ValueError, KeyError, tarfile.TarError, zipfile.BadZipFile) as error:
        module.fail_json(msg=f"release {module.params['id']} cannot be installed: {error}")
    finally:
        os.umask(umask)
    module.exit_json(**result)


if __name__ == "__main__":
    main()
