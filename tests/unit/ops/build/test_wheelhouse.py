"""Resolving an app's dependencies and sibling projects."""

from __future__ import annotations

import tarfile
import zipfile
from pathlib import Path

import pytest

from clusterkit.ops.build import plain_folder, wheelhouse
from clusterkit.ops.build.app_wheel import App
from clusterkit.ops.build.wheels import own_target
from clusterkit.ops.common.errors import ReleaseError

PROJECT = """
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
[project]
name = "{name}"
version = "1"
dependencies = {needs}
"""


def wheel(folder: Path, name: str, version: str = "1", *needs: str, python: str = ">=3") -> Path:
    folder.mkdir(exist_ok=True)
    path = folder / f"{name}-{version}-py3-none-any.whl"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\nRequires-Python: {python}\n"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{name}-{version}.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        archive.writestr(
            f"{name}-{version}.dist-info/METADATA",
            metadata + "".join(f"Requires-Dist: {need}\n" for need in needs),
        )
        archive.writestr(f"{name}-{version}.dist-info/RECORD", "")
    return path


@pytest.fixture
def kit(tmp_path: Path) -> Path:
    """The runtime's dependencies: one pinned (redis), and one that the app may override."""
    wheel(tmp_path / "kit", "redis", "5")
    wheel(tmp_path / "kit", "colours", "2")
    return tmp_path / "kit"


def pack(folder: Path, kit: Path, app: App) -> tuple[set[Path], list[str]]:
    """Return the app's sibling projects and the pins that hosts install."""
    resolved = wheelhouse.pack(folder / "release.tar", app, wheel(folder, "runtime"), kit, own_target())
    with tarfile.open(folder / "release.tar") as tar:
        pins = tar.extractfile("requirements.txt")
        assert pins
        return set(resolved.siblings), pins.read().decode().split()


def test_apps_version_replaces_an_unpinned_package(tmp_path: Path, kit: Path) -> None:
    wheel(tmp_path / "index", "colours", "1")
    needs = tmp_path / "requirements.txt"
    needs.write_text("--no-index\n--find-links index\ncolours==1\n")
    app = App(wheel(tmp_path, "shop"), folder=tmp_path, requirements=needs)
    assert pack(tmp_path, kit, app)[1] == ["colours==1", "redis==5", "runtime==1", "shop==1"]


def test_lock_file_applies_except_to_pinned_packages(tmp_path: Path, kit: Path) -> None:
    for name, version in (("colours", "1"), ("colours", "2"), ("redis", "4"), ("redis", "5")):
        wheel(tmp_path / "index", name, version)
    needs, lock = tmp_path / "requirements.txt", tmp_path / "uv.lock"
    needs.write_text("--no-index\n--find-links index\ncolours\n")
    lock.write_text(
        '[[package]]\nname = "colours"\nversion = "1"\n[[package]]\nname = "redis"\nversion = "4"\n'
    )
    app = App(wheel(tmp_path, "shop"), folder=tmp_path, requirements=needs, lock=lock)
    assert pack(tmp_path, kit, app)[1] == ["colours==1", "redis==5", "runtime==1", "shop==1"]


@pytest.mark.parametrize("extras", ["", "[paint]"])
def test_installs_the_dependencies_of_extras(tmp_path: Path, kit: Path, extras: str) -> None:
    wheel(tmp_path / "index", "brushes")
    needs = tmp_path / "requirements.txt"
    needs.write_text("--no-index\n--find-links index\n")
    shop = wheel(tmp_path, "shop", "1", "brushes; extra == 'paint'\nProvides-Extra: paint")
    pins = pack(tmp_path, kit, App(shop, extras, tmp_path, needs))[1]
    assert ("brushes==1" in pins) == bool(extras)


def test_overrides_the_apps_copy_of_the_runtime(tmp_path: Path, kit: Path) -> None:
    theirs = wheel(tmp_path / "theirs", "runtime", "0")
    needs = tmp_path / "requirements.txt"
    needs.write_text(f"{theirs}\n")
    shop = wheel(tmp_path, "shop", "1", f"runtime @ {theirs.as_uri()}")
    pins = pack(tmp_path, kit, App(shop, folder=tmp_path, requirements=needs))[1]
    assert pins == ["colours==2", "redis==5", "runtime==1", "shop==1"]


def test_builds_and_reports_sibling_projects(tmp_path: Path, kit: Path) -> None:
    workspace = tmp_path / "company"
    for name, needs in (("shop", '["shared"]'), ("shared", "[]")):
        (workspace / name / "src" / name).mkdir(parents=True)
        (workspace / name / "src" / name / "__init__.py").touch()
        (workspace / name / "pyproject.toml").write_text(PROJECT.format(name=name, needs=needs))
    (workspace / "pyproject.toml").write_text('[tool.uv.workspace]\nmembers = ["*"]\n')
    project = workspace / "shop" / "pyproject.toml"
    project.write_text(project.read_text() + "[tool.uv.sources]\nshared = {workspace = true}\n")
    app = App(wheel(tmp_path, "shop", "1", "shared"), folder=project.parent, requirements=project)
    siblings, pins = pack(tmp_path, kit, app)
    assert siblings == {workspace / "shared"}
    assert "shared==1" in pins


@pytest.mark.parametrize(
    ("project", "advice", "place"),
    [
        ("requires-python = '>=4'\ndependencies = ['redis']", "the app needs >=4: use hosts that have it", 2),
        ("dependencies = [\n  'colours==3',\n]", "colours==3 needs >=4: use hosts that have it", 3),
        ("dependencies = [\n  'colours', 'redis<5',\n]", "clusterkit needs redis==5", 3),
    ],
)
def test_reports_a_conflict_with_its_line_and_the_hosts_python(
    tmp_path: Path, kit: Path, project: str, advice: str, place: int
) -> None:
    wheel(tmp_path / "index", "colours", "3", python=">=4")
    folder = tmp_path / "shop"
    folder.mkdir()
    file = folder / "pyproject.toml"
    file.write_text(f"[project]\n{project}\nname = 'shop'\nversion = '1'\n")
    (folder / "uv.toml").write_text(f"find-links = ['{tmp_path}/index']\n")
    app = App(plain_folder.wheel(folder, "shop", tmp_path / "app"), folder=folder, requirements=file)
    with pytest.raises(ReleaseError) as refused:
        pack(tmp_path, kit, app)
    assert advice in refused.value.next_step
    assert f"pyproject.toml:{place}: " in refused.value.next_step
    assert ("the hosts have Python" in refused.value.next_step) == ("use hosts" in advice)


def test_finds_conflicts_in_included_files(tmp_path: Path, kit: Path) -> None:
    (tmp_path / "requirements.txt").write_text("-r more/base.txt\n")
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "base.txt").write_text("# ours\nRedis[hiredis] < 5\n")
    app = App(wheel(tmp_path, "shop"), folder=tmp_path, requirements=tmp_path / "requirements.txt")
    with pytest.raises(ReleaseError) as refused:
        pack(tmp_path, kit, app)
    assert refused.value.next_step.endswith("more/base.txt:2: Redis[hiredis] < 5")


def test_requirements_follow_included_files_and_locked_versions_but_not_the_apps_own(tmp_path: Path) -> None:
    needs, base, lock = (tmp_path / name for name in ("requirements.txt", "base.txt", "uv.lock"))
    needs.write_text("-r base.txt\n")

    def requirements(included: str, locked: int, own: int) -> str:
        base.write_text(included)
        packages = {"colours": locked, "shop": own}.items()
        lock.write_text("".join(f"[[package]]\nname = '{name}'\nversion = '{v}'\n" for name, v in packages))
        return wheelhouse.requirements(App(wheel(tmp_path, "shop", str(own)), "", tmp_path, needs, lock))

    first = requirements("colours", 1, 1)
    assert requirements("colours", 1, 2) == first
    assert requirements("colours", 2, 1) != first
    assert requirements("colours<3", 1, 1) != first


@pytest.mark.parametrize(
    ("line", "pinned"), [("brushes", True), ("./index/brushes-1-py3-none-any.whl", False)]
)
def test_a_dependency_that_is_a_file_does_not_count_as_pinned(
    tmp_path: Path, kit: Path, line: str, pinned: bool
) -> None:
    wheel(tmp_path / "index", "brushes")
    needs = tmp_path / "requirements.txt"
    needs.write_text(f"--no-index\n--find-links index\n{line}\n")
    app = App(wheel(tmp_path, "shop"), folder=tmp_path, requirements=needs)
    resolved = wheelhouse.pack(tmp_path / "release.tar", app, wheel(tmp_path, "runtime"), kit, own_target())
    assert resolved.pinned == pinned
