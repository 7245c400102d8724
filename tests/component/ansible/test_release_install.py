"""Releases with the same dependencies share an environment, and pruning keeps environments in use."""

from __future__ import annotations

import importlib.util
import os
import platform
import subprocess
import tarfile
import tempfile
import zipfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.build import interpreter
from clusterkit.ops.build.helpers import environment as helpers_of
from tests.support.harness import ROOT
from tests.support.servers import cutdisk

#: Replaces the kit's runtime, which would need Celery. It imports the app and prints a manifest.
MANIFEST = "import sys\n__import__(sys.argv[1])\nprint('{\"tasks\": {}}')\n"


def wheel(folder: Path, name: str, text: str, more: dict[str, str] | None = None) -> Path:
    """Write a wheel with a module and a command, both called ``name``, and with ``more`` files."""
    files = {
        f"{name}.py": f"def main():\n    print({text!r})\n",
        f"{name}_templates/page.py": "{{ no Python }}",
        f"{name}-1.dist-info/entry_points.txt": f"[console_scripts]\n{name} = {name}:main [extra]\n",
    }
    path = folder / f"{name}-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for file, content in (files | (more or {})).items():
            archive.writestr(file, content)
    return path


def describe(archive: Path) -> dict[str, Any]:
    """Return the options that the action plugin adds."""
    path = ROOT / "ansible/plugins/action/release_install.py"
    spec = importlib.util.spec_from_file_location("release_action", path)
    assert spec
    assert spec.loader
    action = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(action)
    with tarfile.open(archive) as tar:
        options: dict[str, Any] = action.describe(tar)
    return options


@dataclass
class Host:
    """Installs releases as the action plugin does; ``uploaded`` names the packages of the last upload."""

    releases: Path
    call: Callable[..., dict[str, Any]]
    uploaded: set[str] = field(default_factory=set)
    #: The modules for Flower's environment, and whether the host installs them.
    helpers: dict[str, str] = field(default_factory=dict)
    is_monitor: bool = True
    #: The archive of an interpreter to ship.
    python: Path | None = None
    #: Further options of the module.
    options: dict[str, Any] = field(default_factory=dict)

    def run(self, name: str, more: dict[str, str] | None = None, **modules: str) -> dict[str, Any]:
        """Install a release whose app prints ``name``, with ``more`` files and dependencies ``modules``."""
        folder = self.releases.parent / "builds" / name
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "app.txt").write_text(wheel(folder, "app", name, more).name)
        wheel(folder, "runtime", "", {"clusterkit/runtime/release/manifest.py": MANIFEST})
        for module, text in modules.items():
            wheel(folder, module, text)
        for module, text in self.helpers.items():
            (folder / "helpers").mkdir(exist_ok=True)
            wheel(folder / "helpers", module, text)
        archive = folder.with_name(f"{name}-cp3.tar")
        with tarfile.open(archive, "w") as tar:
            for path in folder.iterdir():
                tar.add(path, path.name)
            if self.python:
                tar.add(self.python, f"python/{self.python.name}")
        options = {"directory": str(self.releases), "id": name, "archive": str(archive), "keep": 2}
        options |= {"app": "app", "cluster_file": "{}", **describe(archive), **self.options}
        options["bytecode_cache"] = str(self.releases.parent / "bytecode")
        options["helpers"] = helpers_of(archive) if self.is_monitor and self.helpers else ""
        result = self.call("release_install", **options)
        self.uploaded = {file.partition("-")[0] for file in result.get("missing", ())}
        return self.call("release_install", upload=str(archive), **options) if self.uploaded else result

    def install(self, name: str, more: dict[str, str] | None = None, **modules: str) -> Path:
        """Install a release, and make it the current one."""
        result = self.run(name, more, **modules)
        assert not result["failed"], result
        (self.releases / "current").unlink(missing_ok=True)
        (self.releases / "current").symlink_to(name)
        return self.releases / name


@pytest.fixture
def host(tmp_path: Path, call: Callable[..., dict[str, Any]]) -> Host:
    return Host(tmp_path / "releases", call)


def outputs(release: Path, *commands: str) -> list[str]:
    programs = (release / "venv" / "bin" / command for command in commands)
    return [subprocess.check_output([program], text=True).strip() for program in programs]


def installed(release: Path, pattern: str) -> Path:
    return next(release.glob(f"venv/lib/python*/site-packages/{pattern}"))


def environment(release: Path) -> Path:
    return (release / "dependencies").resolve(strict=True)


def test_a_code_only_release_uploads_only_the_app_and_reuses_the_environment(host: Host) -> None:
    first = host.install("one", library="same")
    two = host.install("two", library="same")
    assert host.uploaded == {"app"}
    assert environment(two) == environment(first)
    assert not list(environment(two).glob("venv/**/app*"))
    for file in ("library.py", "__pycache__/library.*.pyc"):
        assert installed(two, file).samefile(installed(first, file))
    assert outputs(first, "app") + outputs(two, "app", "library") == ["one", "two", "same"]
    assert f"{two}/venv/bin/python" in (two / "venv/bin/library").read_text()
    again = host.run("two", library="same")
    assert (again["changed"], again["current"], host.uploaded) == (False, True, set())


@pytest.mark.long
def test_another_cluster_reuses_the_bytecode_of_the_same_wheel(host: Host) -> None:
    def install(cluster: str, text: str) -> bytes:
        release = Host(host.releases.with_name(cluster), host.call).install("one", library=text)
        command: list[str | Path] = [
            release / "venv/bin/python",
            "-v",
            "-c",
            "import library; library.main()",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        bytecode = installed(release, "__pycache__/library.*.pyc")
        assert done.stdout.strip() == text
        assert f"{bytecode} matches" in done.stderr
        return bytecode.read_bytes()  # has the path at which it was compiled

    install("first", "old")
    assert b"/first/environments/" in install("second", "old")
    assert b"/third/environments/" in install("third", "new")
    for entry in host.releases.parent.glob("bytecode/*"):
        entry.write_bytes(b"")
    assert b"/fourth/environments/" in install("fourth", "old")


def test_changed_dependencies_get_a_new_environment_that_links_the_unchanged_ones(host: Host) -> None:
    first = host.install("one", library="same", updated="old", dropped="old")
    two = host.install("two", library="same", updated="new", added="new")
    assert host.uploaded == {"app", "updated", "added"}
    assert environment(two) != environment(first)
    assert installed(two, "library.py").samefile(installed(first, "library.py"))
    assert outputs(two, "library", "updated", "added") == ["same", "new", "new"]
    assert outputs(first, "library", "updated", "dropped") == ["same", "old", "old"]
    assert not list(two.glob("venv/**/dropped*"))


def test_helpers_keep_their_versions_and_their_environment_when_the_app_changes(host: Host) -> None:
    host.helpers = {"library": "same", "contested": "kit", "flower": "kit"}
    first = host.install("one", library="same", contested="old")
    assert host.uploaded == {"app", "runtime", "library", "contested", "helpers/contested", "helpers/flower"}
    assert installed(first, "library.py").samefile(installed(first / "helpers", "library.py"))
    helpers = (first / "helpers").resolve()
    host.install("two", contested="newer")
    last = host.install("last", contested="newest")
    assert host.uploaded == {"app", "contested"}
    assert not first.exists()
    assert (last / "helpers").resolve() == helpers
    assert helpers == host.releases / helpers_of(host.releases.parent / "builds" / "one-cp3.tar")
    assert outputs(last, "contested") + outputs(helpers, "contested", "library") == ["newest", "kit", "same"]
    assert not list(last.glob("venv/**/flower*"))


@pytest.mark.long
def test_relinks_the_helpers_if_the_archive_was_rebuilt_with_other_wheels(host: Host) -> None:
    host.helpers = {"flower": "old"}
    first = host.install("one")
    host.helpers = {"flower": "new"}
    assert host.run("one")["changed"]
    assert outputs(first / "helpers", "flower") == ["new"]


@pytest.mark.long
def test_a_host_gets_the_helpers_when_it_becomes_a_monitor(host: Host) -> None:
    host.helpers, host.is_monitor = {"library": "same", "flower": "kit"}, False
    first = host.install("one", library="same")
    assert not (first / "helpers").exists()
    host.is_monitor = True
    assert host.run("one", library="same")["changed"]
    assert host.uploaded == {"helpers/flower"}
    assert outputs(first / "helpers", "flower", "library") == ["kit", "same"]
    assert not host.run("one", library="same")["changed"]


def test_a_package_that_was_edited_by_hand_is_installed_again(host: Host) -> None:
    first = host.install("one", library="same")
    installed(first, "library.py").write_text("def main():\n    print('changed by hand')\n")
    two = host.install("two", library="same")
    assert host.uploaded == {"app", "library"}
    assert outputs(two, "library") == ["same"]


def test_reinstalls_after_an_interrupted_installation(host: Host) -> None:
    first = host.install("one", library="same")
    for written_last in (environment(first) / "wheels.index", first / "one-cp3.json"):
        written_last.unlink()
    installed(first, "app.py").unlink()
    assert outputs(host.install("one", library="same"), "app", "library") == ["one", "same"]
    assert host.uploaded == {"app", "library", "runtime"}


@pytest.mark.parametrize("is_emptied", [True, False], ids=["empty", "missing"])
def test_repairs_each_damaged_file_of_a_release(host: Host, *, is_emptied: bool) -> None:
    host.helpers = {"flower": "kit"}
    release = host.install("one", library="same")
    packages = "venv/lib/*/site-packages"
    for pattern in (
        *(f"{packages}/app.py", f"{packages}/library.py", "venv/bin/library", "venv/pyvenv.cfg"),
        *("wheels.index", "one-cp3.json", f"helpers/{packages}/flower.py", "helpers/wheels.index"),
    ):
        (path,) = release.glob(pattern)
        if is_emptied:
            path.write_bytes(b"")
        else:
            path.unlink()
        assert host.run("one", library="same")["changed"], pattern
        assert path.stat().st_size, pattern
        assert outputs(release, "app", "library") + outputs(release / "helpers", "flower") == [
            *("one", "same", "kit")
        ]
        assert not host.run("one", library="same")["changed"], pattern


def test_a_repair_leaves_the_intact_files_to_the_running_services(host: Host) -> None:
    own = {"library.py": "def main():\n    print('own')\n"}
    release = host.install("one", own, library="1", other="2")
    linked_at = installed(release, "other.py").stat().st_ctime_ns
    (release / "venv/bin/library").unlink()
    host.install("one", own, library="1", other="2")
    assert installed(release, "other.py").stat().st_ctime_ns == linked_at
    assert outputs(release, "library") == ["own"], "the app's file still wins"


def test_a_release_and_its_interpreter_survive_a_power_cut(host: Host, tmp_path: Path) -> None:
    shipped = interpreter.pinned("3.12", platform.machine())
    assert shipped
    host.python, host.helpers = shipped.archive(), {"flower": "kit"}
    with cutdisk.mounted(tmp_path) as disk:
        host.releases = disk.path / "releases"
        for name in ("one", "two"):
            release = host.install(name, library="same")
            disk.cut()
            assert outputs(release, "app", "library") + outputs(release / "helpers", "flower") == [
                *(name, "same", "kit")
            ]
            assert not host.run(name, library="same")["changed"]
        module = next(release.glob("python/lib/python3.*/os.py"))
        module.write_bytes(b"")
        assert host.run("two", library="same")["changed"]
        assert module.stat().st_size


def test_an_app_that_cannot_be_imported_leaves_no_manifest(host: Host) -> None:
    result = host.run("one", {"app.py": "import no_such_module"})
    assert result["import_failed"]
    assert "no_such_module" in result["stderr"]
    assert not list(host.releases.glob("*/*.json"))


def test_data_files_and_scripts_are_installed_in_a_path_with_spaces(host: Host) -> None:
    host.releases = host.releases.with_name("my releases")
    files = {
        "app-1.data/purelib/inner.py": "",
        "app-1.data/data/share/notes.txt": "notes",
        "app-1.data/scripts/tool": "#!python\nimport inner\nprint('tool')\n",
    }
    first = host.install("one", files, library="same")
    assert outputs(first, "tool", "library") == ["tool", "same"]
    assert (first / "venv/share/notes.txt").read_text() == "notes"


def test_a_wheel_with_an_unknown_data_folder_is_refused(host: Host) -> None:
    result = host.run("one", {"app-1.data/elsewhere/notes.txt": ""})
    assert "app-1-py3-none-any.whl has a file outside of its installation folders" in result["msg"]


def test_pruning_keeps_the_environments_of_kept_releases_and_of_running_processes(host: Host) -> None:
    draining = host.install("draining", library="1")
    of_flower = environment(host.install("second", library="2"))
    programs = [place / "venv/bin/python" for place in (draining, of_flower)]
    processes = [subprocess.Popen([python, "-c", "input()"], stdin=subprocess.PIPE) for python in programs]
    try:
        host.install("third", library="3")
        previous, last = host.install("previous", library="4"), host.install("last", library="5")
        assert {path.parent for path in host.releases.glob("*/venv")} == {
            *(draining, previous, last, host.releases / "current")
        }
        kept = {of_flower, *map(environment, (draining, previous, last))}
        assert set(host.releases.glob("environments/*")) == kept
    finally:
        for process in processes:
            process.communicate(b"\n")
    host.install("next", library="5")
    assert set(host.releases.glob("environments/*")) == {environment(last)}
    assert not draining.exists()


@pytest.mark.long
def test_a_shipped_interpreter_runs_the_app_and_is_removed_with_its_last_release(host: Host) -> None:
    shipped = interpreter.pinned("3.12", platform.machine())
    assert shipped
    host.python, host.helpers = shipped.archive(), {"library": "same"}
    first = host.install("one", library="same")
    assert host.uploaded == {"app", "runtime", "library", "python/python"}
    two = host.install("two", library="same")
    assert host.uploaded == {"app"}
    bytecode = "__pycache__/library.*.pyc"
    assert installed(two, bytecode).samefile(installed(first, bytecode))

    def evaluate(release: Path, expression: str) -> str:
        code = f"import ctypes, library, lzma, platform, sqlite3, ssl, zoneinfo; print({expression})"
        return subprocess.check_output([release / "venv/bin/python", "-c", code], text=True, env={}).strip()

    assert evaluate(two / "helpers", "platform.python_version()") == platform.python_version()
    assert evaluate(two, "zoneinfo.ZoneInfo('Asia/Tokyo')") == "Asia/Tokyo"
    trusted = Path(evaluate(two, "ssl.get_default_verify_paths().cafile"))
    assert trusted.samefile("/etc/ssl/certs/ca-certificates.crt")
    host.python = None
    host.install("three", library="same")
    assert evaluate(two, "platform.python_version()") == shipped.version, "kept for a rollback"
    host.install("four", library="same")
    assert not list(host.releases.glob("pythons/*"))


@pytest.mark.skipif(os.geteuid(), reason="needs root")
def test_only_the_services_users_can_read_a_release_and_running_ones_keep_their_access(call):
    def output(release, user):
        command = ["sh", "-c", f"{release}/venv/bin/app 2>&1"]
        return subprocess.run(
            command, user=user, group=65534, extra_groups=[], capture_output=True, check=False
        )

    with tempfile.TemporaryDirectory(dir="/tmp") as top:
        Path(top).chmod(0o755)
        # The tests' own interpreter may be in a private home.
        host = Host(
            Path(top, "releases"), call, python=interpreter.pinned("3.12", platform.machine()).archive()
        )
        old = host.install("old")
        assert output(old, "daemon").returncode, "a local cluster's releases are the operator's alone"
        host.releases.chmod(0o755)
        assert output(old, "nobody").stdout == b"old\n"
        waiting = ["sh", "-c", f"read line; {old}/venv/bin/app"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(waiting, user="daemon", group=65534, extra_groups=[], **pipes) as service:
            host.options = {"user": "bin", "readers": ["daemon"], "bytecode_cache": ""}
            new = host.install("new")
            assert service.communicate(b"\n")[0] == b"old\n"
        for release in (old, new):
            assert output(release, "daemon").stdout == f"{release.name}\n".encode()
            assert b"Permission denied" in output(release, "nobody").stdout
        assert not host.run("new")["changed"]
        host.releases.chmod(0o755)
        assert host.run("new")["changed"]
        assert output(new, "nobody").returncode
