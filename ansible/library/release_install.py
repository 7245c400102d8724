#!/usr/bin/python
"""Ansible module: install a release of the Celery app, check that the app imports, and prune old releases.

The dependencies go into `environments/DIGEST` in `directory`, and an interpreter in the archive goes into
`pythons/NAME`. The release gets a virtual environment with hard links to the dependencies, plus the app's own
wheel. The app is imported, except in check mode or if it was already imported with the same options.

Everything is on disk when the module returns. Files that have since been lost or changed are installed again.

The action plugin reads `archive` on the control machine, and sets `wheels` and `helper_wheels` (file name ->
digest), `app_wheels` and `interpreter`. If the module returns `missing` files, the plugin passes them in a
tar file, `upload`. `inline` is such a file in Base64, which saves a small app three SSH commands.

Options:
    archive: A new file name triggers a reinstallation.
    cluster_file: The content of the cluster file for the import. All `readers` can read it.
    app_environment: The app's variables, packed for `clusterkit.runtime.release.environment`.
    bytecode_cache: A directory that keeps the dependencies' bytecode beyond the life of `directory`.
    user: The user who imports the app. By default the module's own, and no other user can enter `directory`.
    readers: The users who may enter `directory` besides `user` and root. Missing users are created.
    keep: The number of releases to keep. The current release and those with processes are always kept.
    helpers: The environment for Flower and the exporter, relative to `directory`. If set, it is installed
        and linked as `helpers`.

Returns:
    manifest: The app's tasks, queues and settings (`clusterkit.runtime.contract.manifest`).
    current: Whether the link `current` points at the release.
    import_failed: Set if the app cannot be imported; `stderr` has the reason.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path
from typing import Any, NamedTuple

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_durable import flush, flush_tree, make_directory
from ansible.module_utils.clusterkit_files import read, replace
from ansible.module_utils.clusterkit_users import is_restricted, make_users, restrict
from ansible.module_utils.clusterkit_venv import HOST_PYTHON, Python, Venv, run

DOCUMENTATION = """
module: release_install
short_description: Install a release of a Celery app
description:
  - Creates the release's virtual environment, imports the app, and prunes old releases.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

_ENVIRONMENTS = "environments"
_PYTHONS = "pythons"
# Symlinks from a release to its dependencies and to Flower's.
_DEPENDENCIES, _HELPERS = "dependencies", "helpers"
# Symlink from a release to its interpreter, unless that is the host's.
_PYTHON = "python"
# In an interpreter's directory: the size of each file, by path.
_PYTHON_INDEX = "complete.json"
# The environment that the module `services` gives services. Nothing is inherited from the operator's shell.
_VARIABLES = ("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8")


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


class _Part(NamedTuple):
    """A shared environment, its wheels (file name -> digest), and the environments that may have them."""

    environment: Venv
    wheels: dict[str, str]
    sources: list[Venv]


class Release:
    """The directory of one release (a built version of the Celery app) on this host."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self._releases = Path(options["directory"])
        self._path: Path = self._releases / options["id"]
        # Written after the import, so a release without it is reinstalled. Named after the archive, which is
        # specific to a Python version, so that a Python upgrade also triggers a reinstallation.
        self.manifest = self._path / f"{Path(options['archive']).stem}.json"
        self._inputs = self._path / "import.sha256"
        self.readers: list[str] = [options["user"], *options["readers"]] if options["user"] else []
        self.changed = False

    def restrict(self) -> None:
        """Keep other users out of all releases, including those that are already installed."""
        if not is_restricted(self._releases, self.readers):
            make_directory(self._releases)
            restrict(self._releases, self.readers)
            self.changed = True

    def install(self) -> list[str]:
        """Install the parts of the release that the host lacks, or return the files that must be uploaded."""
        python, parts, lacks_python = self._python(), self._missing_parts(), self._lacks_python
        if not parts:
            return []
        # Digest -> file. Both environments may need the same wheel; the first one's file is uploaded.
        lacking = {
            digest: name
            for part in reversed(parts.values())
            for name, digest in part.wheels.items()
            if not any(digest in source.intact for source in part.sources)
        }
        missing = [*lacking.values(), *(self._options["app_wheels"] if _DEPENDENCIES in parts else ())]
        missing += [self._options["interpreter"]] if lacks_python else []
        folder = self._path / "wheels"
        with _uploaded(self._options) as tar:
            if not set(missing) <= set(tar.getnames()):
                return missing
            _extract(tar, missing, folder)
        self.changed = True
        if lacks_python:
            _install_python(folder / self._options["interpreter"], Path(python.prefix))
        for link, (environment, wheels, sources) in parts.items():
            if not environment.intact.keys() >= set(wheels.values()):
                files = {lacking.get(digest, name): digest for name, digest in wheels.items()}
                environment.install(files, sources, folder)
            self._link(link, environment.path.parent)
        if _DEPENDENCIES in parts:
            self._install_app(parts[_DEPENDENCIES], folder)
        shutil.rmtree(folder)
        flush(self._path)
        return []

    def preview(self) -> dict[str, Any]:
        """Return the module's result for check mode."""
        parts, imported = self._missing_parts(), self.is_imported()
        is_open = not is_restricted(self._releases, self.readers)
        result: dict[str, Any] = {
            "changed": bool(parts) or not imported or is_open,
            "current": self.is_current(),
        }
        if imported:
            result["manifest"] = json.loads(self.manifest.read_bytes())
        return result

    @functools.cached_property
    def _lacks_python(self) -> bool:
        """Whether the release ships an interpreter, and the host's copy is missing or damaged."""
        python = self._python()
        if python == HOST_PYTHON:
            return False
        sizes = _json(Path(python.prefix, _PYTHON_INDEX))
        return sizes is None or not sizes.items() <= _sizes(Path(python.prefix)).items()

    def _missing_parts(self) -> dict[str, _Part]:
        """Return the environments that the release lacks or must repair, by the name of the link."""
        options, wanted = self._options, {}
        # Memoized, so that an environment's files are checked only once.
        venv = functools.cache(functools.partial(Venv, cache=options["bytecode_cache"]))
        new = (
            _json(self.manifest) is None
            or self._lacks_python
            or not Venv(self._path, self._python()).is_complete()
        )
        if new:
            names = sorted(options["wheels"].keys() - options["app_wheels"])
            wanted[_DEPENDENCIES] = (self._python(), {name: options["wheels"][name] for name in names})
        places = {link: self._place(*digest) for link, digest in wanted.items()}
        # A host can become a monitor after it has received the release.
        helpers, linked = self._releases / options["helpers"], self._path / _HELPERS
        if options["helpers"] and (
            new or linked.resolve() != helpers.resolve() or not venv(helpers, HOST_PYTHON).is_complete()
        ):
            wanted[_HELPERS], places[_HELPERS] = (HOST_PYTHON, options["helper_wheels"]), helpers
        current = ((self._releases / "current" / link).resolve().name for link in (_DEPENDENCIES, _HELPERS))
        known = [*places.values(), *(self._releases / _ENVIRONMENTS / name for name in current)]
        return {
            link: _Part(venv(places[link], python), wheels, [venv(place, python) for place in known])
            for link, (python, wheels) in wanted.items()
        }

    def _install_app(self, dependencies: _Part, folder: Path) -> None:
        python = self._python()
        for stale in (self._path / _PYTHON, *self._path.glob("*.json")):  # e.g. from a previous Python
            stale.unlink(missing_ok=True)
        if python != HOST_PYTHON:
            self._link(_PYTHON, Path(python.prefix))
        release = Venv(self._path, python)
        # The app's files win, so they are written last, also when only a dependency is repaired.
        wheels = dependencies.wheels | self._options["wheels"]
        for name in self._options["app_wheels"]:
            release.intact.pop(wheels[name], None)
        release.install(wheels, [dependencies.environment], folder)

    def _python(self) -> Python:
        """Return the interpreter that runs the app."""
        name = Path(self._options["interpreter"]).name.removesuffix(".tar.gz")
        if not name:
            return HOST_PYTHON
        return Python(name.split("-")[1].rpartition(".")[0], str(self._releases / _PYTHONS / name))

    def _place(self, python: Python, wheels: dict[str, str]) -> Path:
        """Return the directory of the environment that has exactly these wheels."""
        platform = self.manifest.stem.removeprefix(self._options["id"])
        key = platform if python == HOST_PYTHON else str(python)
        return self._releases / _ENVIRONMENTS / _digest([key, wheels])[:12]

    def _link(self, name: str, target: Path) -> None:
        (self._path / name).unlink(missing_ok=True)
        (self._path / name).symlink_to(".." / target.relative_to(self._releases))

    def _wanted_inputs(self) -> bytes:
        """Return a digest of the options that affect the result of the import."""
        names = ("app", "cluster_file", "app_environment")
        return _digest([self._options[name] for name in names]).encode()

    def is_imported(self) -> bool:
        """Return whether the app has already passed the import check with the same module options."""
        return _json(self.manifest) is not None and bool(read(self._inputs) == self._wanted_inputs())

    def import_app(self) -> None:
        """Import the app in a subprocess and save its task list. Raise CalledProcessError on failure."""
        options, python = self._options, "venv/bin/python"
        replace(self._path / "cluster-file", options["cluster_file"].encode(), 0o644)
        command = [
            *(["runuser", "-u", options["user"], "--"] if options["user"] else []),
            *("env", "-i", *_VARIABLES, f"CLUSTERKIT_CONFIG={self._path}/cluster-file"),
            *(f"CLUSTERKIT_HOME={self._releases.parent}", f"CLUSTERKIT_RELEASE={options['id']}"),
            *(
                [python, "-I", "-m", "clusterkit.runtime.release.environment"]
                if options["app_environment"]
                else []
            ),
            *(python, "-m", "clusterkit.runtime.release.manifest", options["app"]),
        ]
        # Pass the app's variables on stdin, because any user on the host can read command lines.
        stdin = options["app_environment"].encode()
        done = subprocess.run(command, cwd=self._path, input=stdin, capture_output=True, check=True)
        replace(self.manifest, json.dumps(json.loads(done.stdout), indent=1).encode(), 0o644)
        replace(self._inputs, self._wanted_inputs(), 0o600)  # the app's secrets are among the inputs

    def is_current(self) -> bool:
        """Return whether this is the active release, that is, the target of the `current` symlink."""
        return self._path.resolve() == (self._releases / "current").resolve()

    def prune(self) -> None:
        """Remove old releases with their environments and interpreters, unless a process uses them."""
        protected = {self._path.name, (self._releases / "current").resolve().name, _ENVIRONMENTS, _PYTHONS}
        others = [
            path
            for path in self._releases.iterdir()
            if path.is_dir() and not path.is_symlink() and path.name not in protected
        ]
        others.sort(key=lambda path: path.stat().st_mtime, reverse=True)
        _remove_unused(others[max(self._options["keep"] - 2, 0) :])
        links = (
            link for name in (_DEPENDENCIES, _HELPERS, _PYTHON) for link in self._releases.glob(f"*/{name}")
        )
        used = {link.resolve().name for link in links}
        for folder in (_ENVIRONMENTS, _PYTHONS):
            _remove_unused([path for path in self._releases.glob(f"{folder}/*") if path.name not in used])


def _install_python(archive: Path, prefix: Path) -> None:
    shutil.rmtree(prefix, ignore_errors=True)
    make_directory(prefix)
    run("tar", "-xzf", archive, "-C", prefix)
    run(sys.executable, "-I", prefix / "relocate.py")
    (prefix / _PYTHON_INDEX).unlink()  # relocate.py has written it before the other files are on disk
    flush_tree(prefix)
    replace(prefix / _PYTHON_INDEX, json.dumps(_sizes(prefix)).encode(), 0o644)


def _sizes(top: Path) -> dict[str, int]:
    """Return the size of each file below `top`, by relative path. Python rewrites damaged bytecode itself."""
    paths = (
        Path(folder, name) for folder, _, names in os.walk(top) for name in names if not name.endswith(".pyc")
    )
    return {str(path).removeprefix(f"{top}/"): path.lstat().st_size for path in paths}


def _json(path: Path) -> dict[str, Any] | None:
    """Return the content of a JSON file, or None if it is missing or damaged."""
    try:
        content: dict[str, Any] = json.loads(read(path) or b"")
    except ValueError:
        return None
    return content


def _uploaded(options: dict[str, Any]) -> tarfile.TarFile:
    """Open the tar archive of uploaded wheels. The archive is empty if nothing was uploaded."""
    if options["upload"]:
        return tarfile.open(options["upload"])
    content = base64.b64decode(options["inline"]) or bytes(tarfile.RECORDSIZE)
    return tarfile.open(fileobj=io.BytesIO(content))


def _extract(tar: tarfile.TarFile, names: list[str], folder: Path) -> None:
    make_directory(folder)
    for name in names:
        source = tar.extractfile(name)
        if source is None or name.startswith("/") or ".." in Path(name).parts:
            raise ValueError(f"{name} in the release's archive is not a file with a relative path")
        (folder / name).parent.mkdir(exist_ok=True)
        with (folder / name).open("wb") as file:
            shutil.copyfileobj(source, file)


def _command_lines() -> list[bytes]:
    commands = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):  # the process has exited
            commands.append(path.read_bytes())
    return commands


def _remove_unused(directories: list[Path]) -> None:
    commands = _command_lines() if directories else []
    for directory in directories:
        if not any(command.startswith(os.fsencode(f"{directory}/venv/")) for command in commands):
            # Remove the completion markers first, in case the removal is interrupted.
            for mark in (*directory.glob("*.json"), *directory.glob("wheels.index")):
                mark.unlink()
            shutil.rmtree(directory, ignore_errors=True)


def _apply(release: Release) -> dict[str, Any]:
    release.restrict()
    if missing := release.install():
        return {"changed": False, "missing": missing}
    changed = not release.is_imported()
    if changed:
        release.import_app()
        release.prune()
    return {
        "changed": changed or release.changed,
        "manifest": json.loads(release.manifest.read_bytes()),
        "current": release.is_current(),
    }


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
            "user": {"type": "str", "default": ""},
            "readers": {"type": "list", "elements": "str", "default": []},
            "keep": {"type": "int", "default": 5},
            "helpers": {"type": "str", "default": ""},
            "bytecode_cache": {"type": "str", "default": ""},
            "wheels": {"type": "dict", "default": {}},
            "app_wheels": {"type": "list", "elements": "str", "default": []},
            "helper_wheels": {"type": "dict", "default": {}},
            "interpreter": {"type": "str", "default": ""},
            "upload": {"type": "path"},
            "inline": {"type": "str", "default": "", "no_log": True},  # too long for a log
        },
        supports_check_mode=True,
    )
    umask = os.umask(0o022)  # the `readers` have no group in common
    try:
        release = Release(module.params)
        make_users(module, release.readers)
        result = release.preview() if module.check_mode else _apply(release)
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
