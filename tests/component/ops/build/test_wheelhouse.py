"""Resolving an app's dependencies and sibling projects."""

from __future__ import annotations

import base64
import functools
import hashlib
import platform
import shutil
import sys
import tarfile
import threading
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from clusterkit.ops.build import inherited, plain_folder, wheelhouse
from clusterkit.ops.build.app_inputs import App
from clusterkit.ops.build.resolver import Additions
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
    """The wheels that clusterkit prefers. The runtime needs redis, but not colours."""
    wheel(tmp_path / "kit", "redis", "5")
    wheel(tmp_path / "kit", "colours", "2")
    return tmp_path / "kit"


def resolve(folder: Path, kit: Path, app: App, *overrides: str) -> wheelhouse.Resolved:
    runtime = wheel(folder, "runtime", "1", "redis>=4")
    inputs = wheelhouse.Inputs(app, runtime, Additions(overrides=overrides), folder / "cache", print)
    return wheelhouse.pack(folder / "release.tar", inputs, kit, own_target())


def pack(folder: Path, kit: Path, app: App, *overrides: str) -> tuple[wheelhouse.Resolved, list[str]]:
    """Return the result of packing, and the pins that hosts install."""
    resolved = resolve(folder, kit, app, *overrides)
    with tarfile.open(folder / "release.tar") as tar:
        pins = tar.extractfile("requirements.txt")
        assert pins
        return resolved, pins.read().decode().split()


def sdist(folder: Path, name: str, version: str, build: str = "pass") -> None:
    """Add a source distribution to ``folder``/index. Its build runs the statement ``build``."""
    source = folder / f"{name}-{version}"
    built = wheel(source, name, version).name
    (source / "PKG-INFO").write_text(f"Metadata-Version: 2.2\nName: {name}\nVersion: {version}\n")
    (source / "pyproject.toml").write_text(
        "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n"
    )
    (source / "backend.py").write_text(
        f"import shutil\ndef build_wheel(to, *_, **__): {build}; shutil.copy({built!r}, to); return {built!r}"
    )
    shutil.make_archive(str(folder / "index" / source.name), "gztar", folder, source.name)


def shop(folder: Path, *needs: str) -> App:
    """Return an app that gets ``needs`` from a package index (PEP 503) of the files in ``folder``/index."""
    for file in folder.glob("index/*"):
        page = folder / "simple" / file.name.partition("-")[0] / "index.html"
        page.parent.mkdir(parents=True, exist_ok=True)
        url = f"../../index/{file.name}#sha256={hashlib.sha256(file.read_bytes()).hexdigest()}"
        with page.open("a") as links:
            links.write(f'<a href="{url}">{file.name}</a>')
    requirements = folder / "requirements.txt"
    requirements.write_text("\n".join([f"--index-url {folder.as_uri()}/simple", *needs]))
    return App(wheel(folder, "shop"), "", folder, (requirements,))


@pytest.mark.parametrize(
    ("needs", "overrides", "version", "remark"),
    [
        ("redis", [], "5", ""),
        ("redis<5", [], "4", ""),
        ("redis<5", ["redis==6"], "6", ""),
        ("redis", ["reddis==6"], "5", "nothing requires reddis"),
    ],
)
def test_overrides_and_requirements_take_precedence_over_the_kit(
    kit: Path, needs: str, overrides: list[str], version: str, remark: str
) -> None:
    for offered in "456":
        wheel(kit.parent / "index", "redis", offered)
    resolved, pins = pack(kit.parent, kit, shop(kit.parent, needs), *overrides)
    assert pins == [f"redis=={version}", "runtime==1", "shop==1"]
    assert [remark in actual for actual in resolved.remarks] == ([True] if remark else [])


def test_does_not_downgrade_an_indirect_dependency_for_the_kits_version(tmp_path: Path, kit: Path) -> None:
    for package in (("frame", "1", "plugin"), ("plugin", "1"), ("plugin", "2", "redis<5"), ("redis", "4")):
        wheel(tmp_path / "index", *package)
    assert {"plugin==2", "redis==4"} <= set(pack(tmp_path, kit, shop(tmp_path, "frame"))[1])


@pytest.mark.parametrize(("needs", "kombu"), [("", "5.6"), ("kombu>=5.7", "5.7")])
def test_prefers_the_kombu_series_of_the_apps_celery(
    tmp_path: Path, kit: Path, needs: str, kombu: str
) -> None:
    wheel(kit, "kombu", "5.7")
    wheel(tmp_path / "index", "kombu", "5.6")
    wheel(tmp_path / "index", "celery", "5.6.3", "kombu>=5.6")
    assert f"kombu=={kombu}" in pack(tmp_path, kit, shop(tmp_path, "celery", needs))[1]


def test_downloads_and_compiles_each_package_once(
    tmp_path: Path, kit: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("brushes", "easel"):
        wheel(tmp_path / "index", name)
    sdist(tmp_path, "paint", "1")

    def steps(*needs: str) -> list[str]:
        assert {f"{name}==1" for name in needs} <= set(pack(tmp_path, kit, shop(tmp_path, *needs))[1])
        return [line for line in capsys.readouterr().out.splitlines() if "==" in line]

    assert steps("brushes", "paint") == ["downloading brushes==1 (1 of 1)", "building paint==1 (1 of 1)"]
    assert steps("brushes", "paint", "easel") == ["downloading easel==1 (1 of 1)"]


class PrivateIndex(SimpleHTTPRequestHandler):
    """Serves files only to the user `me` with the password `secret`."""

    def parse_request(self) -> bool:
        if not super().parse_request():
            return False
        allowed = self.headers.get("Authorization") == f"Basic {base64.b64encode(b'me:secret').decode()}"
        if not allowed:
            self.send_error(401)
        return allowed


def test_fetches_from_an_index_that_needs_a_login(tmp_path: Path, kit: Path) -> None:
    wheel(tmp_path / "index", "brushes")
    sdist(tmp_path, "paint", "1")
    app = shop(tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(PrivateIndex, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        needs = f"--index-url http://me:secret@127.0.0.1:{server.server_port}/simple\nbrushes\npaint"
        try:
            (tmp_path / "requirements.txt").write_text(needs.replace("secret", "mistyped"))
            with pytest.raises(ReleaseError, match=r"(?s)network error.*401") as refused:
                pack(tmp_path, kit, app)
            assert "mistyped" not in str(refused.value)
            (tmp_path / "requirements.txt").write_text(needs)
            assert {"brushes==1", "paint==1"} <= set(pack(tmp_path, kit, app)[1])
        finally:
            server.shutdown()


def test_reports_every_package_that_fails_to_compile(tmp_path: Path, kit: Path) -> None:
    for name in ("paint", "varnish"):
        sdist(tmp_path, name, "1", f"exit('{name}.h: No such file')")
    with pytest.raises(ReleaseError, match=r"(?s)no wheel .*paint\.h.*varnish\.h") as refused:
        pack(tmp_path, kit, shop(tmp_path, "paint", "varnish"))
    assert "install the compiler" in refused.value.next_step


def test_an_old_pin_leads_with_the_python_or_the_version_that_has_a_wheel(tmp_path: Path, kit: Path) -> None:
    sdist(tmp_path, "paint", "1", "raise OSError('Could not resolve host')")
    wheel(tmp_path / "index", "paint", "2")
    with pytest.raises(ReleaseError, match=r'^set `dependency_overrides: \["paint==2"\]`'):
        pack(tmp_path, kit, shop(tmp_path, "paint==1"))

    minor = 13 if sys.version_info[:2] == (3, 12) else 12
    built = wheel(tmp_path / "index", "paint", "1")
    built.rename(built.with_name(f"paint-1-cp3{minor}-cp3{minor}-manylinux2014_{platform.machine()}.whl"))
    with pytest.raises(ReleaseError, match=f'^set `python: "3.{minor}"`') as refused:
        pack(tmp_path, kit, shop(tmp_path, "paint==1"))
    assert str(refused.value).splitlines()[1:] == ["  paint==1: OSError: Could not resolve host"]


def test_falls_back_to_a_version_with_a_wheel_unless_the_version_is_pinned(tmp_path: Path, kit: Path) -> None:
    wheel(tmp_path / "index", "paint", "1")
    sdist(tmp_path, "paint", "2", "exit('no compiler')")
    resolved, pins = pack(tmp_path, kit, shop(tmp_path, "paint"))
    assert "paint==1" in pins
    assert "paint could not be built" in resolved.remarks[0]
    with pytest.raises(ReleaseError, match="no compiler"):
        pack(tmp_path, kit, shop(tmp_path, "paint==2"))


def test_a_conflict_also_names_the_packages_without_a_wheel(tmp_path: Path, kit: Path) -> None:
    wheel(tmp_path / "index", "easel")
    sdist(tmp_path, "paint", "1")
    with pytest.raises(ReleaseError, match=r"(?s)brushs is not in .* may need a compiler: paint\n"):
        pack(tmp_path, kit, shop(tmp_path, "brushs", "easel", "paint"))


def test_a_conflict_also_names_a_package_whose_requirements_cannot_be_read(tmp_path: Path, kit: Path) -> None:
    sdist(tmp_path, "paint", "1", "raise OSError('paint.h: No such file')")
    (tmp_path / "paint-1/PKG-INFO").unlink()
    shutil.make_archive(str(tmp_path / "index/paint-1"), "gztar", tmp_path, "paint-1")
    with pytest.raises(ReleaseError, match=r"(?s)version of redis .* paint has no wheel.*OSError: paint.h"):
        pack(tmp_path, kit, shop(tmp_path, "redis>5", "redis<5", "paint"))


@pytest.mark.parametrize("paint", ["paint", "paint[gloss]==1"])
def test_reports_all_conflicts_at_once(tmp_path: Path, kit: Path, paint: str) -> None:
    for package in (("frame", "1", "redis<4", "colours<2"), ("colours", "1"), ("redis", "3"), ("easel", "1")):
        wheel(tmp_path / "index", *package)
    wheel(tmp_path / "index", "paint", python=">=3.99")
    with pytest.raises(ReleaseError) as refused:
        pack(tmp_path, kit, shop(tmp_path, "frame", "colours>=2", "brushs", "easel>1", paint))
    assert {line.strip() for line in str(refused.value).splitlines()[1:] if line[2] != " "} == {
        "no version of redis satisfies all requirements:",
        "no version of colours satisfies all requirements:",
        "brushs is not in the package index:",
        "the required version of easel is not in the package index:",
        "paint needs Python >=3.99:",
    }


@pytest.mark.parametrize("extras", ["", "[paint]"])
def test_installs_the_dependencies_of_extras(tmp_path: Path, kit: Path, extras: str) -> None:
    wheel(tmp_path / "index", "brushes")
    needs = tmp_path / "requirements.txt"
    needs.write_text("--no-index\n--find-links index\n")
    own = wheel(tmp_path, "shop", "1", "brushes; extra == 'paint'\nProvides-Extra: paint")
    pins = pack(tmp_path, kit, App(own, extras, tmp_path, (needs,)))[1]
    assert ("brushes==1" in pins) == bool(extras)


def test_overrides_the_apps_copy_of_the_runtime(tmp_path: Path, kit: Path) -> None:
    theirs = wheel(tmp_path / "theirs", "runtime", "0")
    needs = tmp_path / "requirements.txt"
    needs.write_text(f"{theirs}\n")
    own = wheel(tmp_path, "shop", "1", f"runtime @ {theirs.as_uri()}")
    pins = pack(tmp_path, kit, App(own, folder=tmp_path, requirements=(needs,)))[1]
    assert pins == ["redis==5", "runtime==1", "shop==1"]


def test_builds_and_reports_sibling_projects(tmp_path: Path, kit: Path) -> None:
    workspace = tmp_path / "company"
    for name, needs in (("shop", '["shared"]'), ("shared", "[]")):
        (workspace / name / "src" / name).mkdir(parents=True)
        (workspace / name / "src" / name / "__init__.py").touch()
        (workspace / name / "pyproject.toml").write_text(PROJECT.format(name=name, needs=needs))
    (workspace / "pyproject.toml").write_text('[tool.uv.workspace]\nmembers = ["*"]\n')
    project = workspace / "shop" / "pyproject.toml"
    project.write_text(project.read_text() + "[tool.uv.sources]\nshared = {workspace = true}\n")
    app = App(wheel(tmp_path, "shop", "1", "shared"), folder=project.parent, requirements=(project,))
    resolved, pins = pack(tmp_path, kit, app)
    assert resolved.siblings == {workspace / "shared"}
    assert "shared==1" in pins


@pytest.mark.parametrize(
    ("project", "cause", "place"),
    [
        ("requires-python = '>=4'\ndependencies = ['redis']", "the app needs Python >=4", 2),
        ("dependencies = [\n  'colours==3',\n]", "colours needs Python >=4", 3),
        ("dependencies = [\n  'colours', 'redis<4',\n]", "no version of redis", 3),
    ],
)
def test_reports_a_conflict_with_its_line_and_the_hosts_python(
    tmp_path: Path, kit: Path, project: str, cause: str, place: int
) -> None:
    wheel(tmp_path / "index", "colours", "3", python=">=4")
    folder = tmp_path / "shop"
    folder.mkdir()
    file = folder / "pyproject.toml"
    file.write_text(f"[project]\n{project}\nname = 'shop'\nversion = '1'\n")
    (folder / "uv.toml").write_text(f"find-links = ['{tmp_path}/index']\n")
    app = App(plain_folder.wheel(folder, "shop", tmp_path / "app"), folder=folder, requirements=(file,))
    with pytest.raises(ReleaseError) as refused:
        pack(tmp_path, kit, app)
    assert cause in str(refused.value)
    assert f"pyproject.toml:{place}: " in refused.value.next_step
    assert ("set `python: " in refused.value.next_step) == ("Python" in cause)


def test_finds_conflicts_in_included_files(tmp_path: Path, kit: Path) -> None:
    (tmp_path / "requirements.txt").write_text("-r more/base.txt\n")
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "base.txt").write_text("# ours\nRedis[hiredis] < 4\n")
    app = App(wheel(tmp_path, "shop"), folder=tmp_path, requirements=(tmp_path / "requirements.txt",))
    with pytest.raises(ReleaseError) as refused:
        pack(tmp_path, kit, app)
    assert refused.value.next_step.endswith("more/base.txt:2: Redis[hiredis] < 4")


def test_requirements_follow_included_files_and_locked_versions_but_not_the_apps_own(tmp_path: Path) -> None:
    needs, base, lock = (tmp_path / name for name in ("requirements.txt", "base.txt", "uv.lock"))
    needs.write_text("-r base.txt\n")

    def requirements(included: str, locked: int, own: int) -> str:
        base.write_text(included)
        packages = {"colours": locked, "shop": own}.items()
        lock.write_text("".join(f"[[package]]\nname = '{name}'\nversion = '{v}'\n" for name, v in packages))
        return wheelhouse.requirements(App(wheel(tmp_path, "shop", str(own)), "", tmp_path, (needs,), lock))

    first = requirements("colours", 1, 1)
    assert requirements("colours", 1, 2) == first
    assert requirements("colours", 2, 1) != first
    assert requirements("colours<3", 1, 1) != first


@pytest.mark.parametrize(
    ("line", "pinned"),
    [("brushes", True), ("./index/brushes-1-py3-none-any.whl", True), ("./index/rags-1.tar.gz", False)],
)
def test_a_source_archive_does_not_count_as_pinned(
    tmp_path: Path, kit: Path, line: str, pinned: bool
) -> None:
    wheel(tmp_path / "index", "brushes")
    sdist(tmp_path, "rags", "1")
    needs = tmp_path / "requirements.txt"
    needs.write_text(f"--no-index\n--find-links index\n{line}\n")
    app = App(wheel(tmp_path, "shop"), folder=tmp_path, requirements=(needs,))
    assert resolve(tmp_path, kit, app).pinned == pinned


@pytest.mark.parametrize(("line", "wanted"), [("colours", "2"), ("colours!=2", "1")])
def test_a_deployed_version_gives_way_only_to_a_newer_one_of_the_kit(
    tmp_path: Path, kit: Path, line: str, wanted: str
) -> None:
    for version in ("1", "3"):
        wheel(tmp_path / "index", "colours", version)
    needs = tmp_path / "requirements.txt"
    needs.write_text(f"--no-index\n--find-links index\n{line}\n")
    app = App(wheel(tmp_path, "shop"), folder=tmp_path, requirements=(needs,))
    inputs = wheelhouse.Inputs(app, wheel(tmp_path, "runtime"), Additions(), tmp_path / "cache", print)
    running = inherited.Archive(versions={"colours": "1"})
    wheelhouse.pack(tmp_path / "release.tar", inputs, kit, own_target(), running)
    assert wheelhouse.versions(tmp_path / "release.tar")["colours"] == wanted
