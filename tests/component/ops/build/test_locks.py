"""Lock files are exported by the tools that wrote them. The tests lock against an index on loopback."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.build import app_wheel, dependencies, interpreter, release, wheelhouse, wheels
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model.app import app_source
from clusterkit.ops.state.sharing import layer
from tests.component.ops.build.test_release import OWN, cluster
from tests.component.ops.build.test_wheelhouse import PROJECT, pack, wheel

if TYPE_CHECKING:
    from collections.abc import Iterator

UV = str(Path(sys.executable).with_name("uv"))
STANDARD = """
[project]
name = "shop"
version = "1"
requires-python = ">=3.11"
dependencies = ["frame[gloss]", "redis", "easel; sys_platform == 'win32'"]
optional-dependencies = {art = ["paint"]}
[dependency-groups]
dev = ["brushes"]
lint = ["ruler"]
"""
POETRY_SOURCE = '[[tool.poetry.source]]\nname = "own"\nurl = "INDEX"\n'
POETRY_TABLES = f"""
[tool.poetry.dependencies]
python = "^3.11"
frame = {{version = "*", extras = ["gloss"]}}
redis = "*"
easel = {{version = "*", platform = "win32"}}
paint = {{version = "*", optional = true}}
[tool.poetry.extras]
art = ["paint"]
[tool.poetry.group.dev.dependencies]
brushes = "*"
[tool.poetry.group.lint.dependencies]
ruler = "*"
{POETRY_SOURCE}"""
NO_PACKAGE = "[tool.poetry]\npackage-mode = false\n"
POETRY_PACKAGE = """
[build-system]
requires = ["poetry-core"]
build-backend = "poetry.core.masonry.api"
[tool.poetry]
name = "shop"
version = "1"
"""
UV_INDEX = '[[tool.uv.index]]\nurl = "INDEX"\n'
PIPFILE = """
source = [{name = "own", url = "INDEX", verify_ssl = false}]
[packages]
frame = {version = "*", extras = ["gloss"]}
redis = "*"
easel = {version = "*", sys_platform = "== 'win32'"}
[dev-packages]
brushes = "*"
[art]
paint = "*"
[lint]
ruler = "*"
"""
#: The shape of a project -> its tool, and its pyproject.toml or Pipfile.
SHAPES = {
    "poetry": ("poetry", NO_PACKAGE + POETRY_TABLES),
    "poetry with [project]": ("poetry", STANDARD + NO_PACKAGE + POETRY_SOURCE),
    "poetry package": ("poetry", POETRY_PACKAGE + POETRY_TABLES),
    "uv": ("uv", STANDARD + UV_INDEX),
    "uv package": ("uv", PROJECT.partition("[project]")[0] + STANDARD + UV_INDEX),
    "pdm": ("pdm", STANDARD + '[[tool.pdm.source]]\nname = "pypi"\nurl = "INDEX"\n'),
    "pipenv": ("pipenv", PIPFILE),
}
MAIN = {"frame==1", "varnish==1", "redis==4"}


class Shop:
    """A project, and an index that has version 1 of its packages when the project is locked."""

    def __init__(self, top: Path, index: str) -> None:
        self.top, self.index, self.folder = top, index, top / "shop"
        (self.folder / "src" / "shop").mkdir(parents=True)
        (self.folder / "src" / "shop" / "__init__.py").write_text("import celery\napp = celery.Celery()\n")
        wheel(top / "kit", "redis", "5")
        self.publish("redis", "4")
        self.publish_all("1")

    def publish(self, name: str, version: str, *needs: str) -> None:
        file = wheel(self.top / "files", name, version, *needs)
        (self.top / "simple" / name).mkdir(parents=True, exist_ok=True)
        hashes = {path.name: hashlib.sha256(path.read_bytes()) for path in file.parent.glob(f"{name}-*")}
        links = (
            f'<a href="/files/{file}#sha256={sha.hexdigest()}">{file}</a>' for file, sha in hashes.items()
        )
        (self.top / "simple" / name / "index.html").write_text(f"<!DOCTYPE html>{''.join(links)}")

    def publish_all(self, version: str) -> None:
        self.publish("frame", version, "varnish; extra == 'gloss'\nProvides-Extra: gloss")
        for name in ("varnish", "easel", "paint", "brushes", "ruler"):
            self.publish(name, version)

    def write(self, tool: str, text: str) -> Path:
        path = self.folder / ("Pipfile" if tool == "pipenv" else "pyproject.toml")
        path.write_text(text.replace("INDEX", self.index))
        return path

    def lock(self, tool: str, text: str, command: tuple[str, ...] = ()) -> Path:
        path = self.write(tool, text)
        command = command or ((UV,) if tool == "uv" else (dependencies._python(tool), "-m", tool))
        # Without an active environment, the tools would create one.
        variables = os.environ | {"VIRTUAL_ENV": sys.prefix, "PIP_CONFIG_FILE": os.devnull}
        subprocess.run([*command, "lock"], cwd=self.folder, env=variables, check=True)
        self.publish_all("2")
        return path

    def installed(self, extras: str = "", *overrides: str, **keys: Any) -> set[str]:
        """Return the pins of a release, without the app and the runtime."""
        shutil.rmtree(self.top / "made", ignore_errors=True)
        app = app_wheel.make(app_source(f"shop{extras}", self.top), "shop", self.top / "made", **keys)
        pins = pack(self.top, self.top / "kit", app, *overrides)[1]
        return {pin for pin in pins if not pin.startswith(("shop", "runtime", "app-source"))}


class Uncached(SimpleHTTPRequestHandler):
    """Forbids caching, because `Last-Modified` does not show a second change within one second."""

    def end_headers(self):
        self.send_header("Cache-Control", "no-store")
        super().end_headers()


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    for tool in ("POETRY", "PDM", "PIPENV"):
        monkeypatch.setenv(f"{tool}_CACHE_DIR", str(tmp_path / "caches"))
    handler = functools.partial(Uncached, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield Shop(tmp_path, f"http://127.0.0.1:{server.server_port}/simple")
        server.shutdown()


def long(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    "shape",
    ["poetry", "uv", "uv package", *map(long, ("pipenv", "poetry with [project]", "poetry package", "pdm"))],
)
def test_installs_the_locked_versions_and_refuses_a_stale_lock(shop: Shop, shape: str) -> None:
    tool, text = SHAPES[shape]
    path = shop.lock(tool, text)
    before = set(shop.folder.iterdir())
    assert dependencies.groups(shop.folder)["dev"] == ["brushes"]
    assert shop.installed() == MAIN
    if tool == "pdm":  # it locks no extras by default
        with pytest.raises(ReleaseError, match="lacks the groups art"):
            shop.installed("[art]")
    extras, groups = {"pipenv": ("", ["Dev", "art"]), "pdm": ("", ["Dev"])}.get(tool, ("[art]", ["Dev"]))
    assert shop.installed(extras, groups=groups) - MAIN == {
        "brushes==1",
        *(["paint==1"] if tool != "pdm" else ()),
    }
    assert set(shop.folder.iterdir()) == before

    path.write_text(path.read_text().replace('"redis"', '"redis>4"').replace('redis = "*"', 'redis = ">4"'))
    with pytest.raises(ReleaseError, match=r"\.lock failed") as refused:
        shop.installed()
    assert f"run `{tool} lock`" in refused.value.next_step


@pytest.mark.long
def test_reads_the_lock_of_poetry_1(shop: Shop) -> None:
    shop.lock(*SHAPES["poetry"], (UV, "tool", "run", "poetry==1.8.5"))
    assert 'lock-version = "2.0"' in (shop.folder / "poetry.lock").read_text()
    assert shop.installed() == MAIN
    assert shop.installed("[art]", groups=["dev"]) == {*MAIN, "paint==1", "brushes==1"}


@pytest.mark.parametrize("shape", [long("poetry"), long("pipenv")])
def test_a_project_without_a_lock_is_not_changed(shop: Shop, shape: str) -> None:
    shop.write(*SHAPES[shape])
    shop.publish_all("2")
    before = set(shop.folder.iterdir())
    assert shop.installed(groups=["dev"]) >= {"frame==2", "varnish==2", "brushes==2"}
    assert set(shop.folder.iterdir()) == before


@pytest.mark.parametrize("shape", ["uv package", *map(long, ("uv", "poetry", "poetry package", "pipenv"))])
def test_installs_a_path_and_the_locked_commit(shop: Shop, shape: str) -> None:
    def write(name: str, version: str) -> None:
        built = wheel(shop.top / name, name, version).name
        backend = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n"
        (shop.top / name / "pyproject.toml").write_text(
            f"{backend}[project]\nname='{name}'\nversion='{version}'"
        )
        (shop.top / name / "backend.py").write_text(
            f"import shutil\ndef build_wheel(to, *_, **__): shutil.copy({built!r}, to); return {built!r}"
        )
        git = ["git", "-C", str(shop.top / name), "-c", "user.name=a", "-c", "user.email=a@example.org"]
        for arguments in (["init", "-b", "main"], ["add", "."], ["commit", "-m", version]):
            subprocess.run([*git, *arguments], check=True)

    write("shared", "1")
    write("remote", "1")
    tool, text = SHAPES[shape]
    branch = "ref" if tool == "pipenv" else "branch"
    sources = (
        f'shared = {{path = "../shared"}}\nremote = {{git = "file://{shop.top}/remote", {branch} = "main"}}\n'
    )
    if tool == "uv":
        text = text.replace('"redis"', '"redis", "shared", "remote"') + f"[tool.uv.sources]\n{sources}"
    shop.lock(tool, text.replace('redis = "*"\n', f'redis = "*"\n{sources}'))
    write("remote", "2")
    assert shop.installed() == {*MAIN, "shared==1", "remote==1"}


def test_a_workspace_member_uses_the_lock_above_it(shop: Shop) -> None:
    (shop.top / ".git").mkdir()
    (shop.top / "pyproject.toml").write_text(
        f'[tool.uv.workspace]\nmembers = ["shop"]\n{UV_INDEX}'.replace("INDEX", shop.index)
    )
    shop.lock("uv", STANDARD)
    assert dependencies.files(shop.folder) == (shop.top / "uv.lock",)
    assert shop.installed() == MAIN
    shop.write("uv", STANDARD.replace("shop", "stranger"))
    assert dependencies.files(shop.folder) == (shop.folder / "pyproject.toml",)


def test_suggests_an_override_for_a_locked_version_that_the_runtime_excludes(shop: Shop) -> None:
    (shop.top / "files" / "redis-4-py3-none-any.whl").unlink()
    shop.publish("redis", "3")
    shop.lock(*SHAPES["uv"])
    with pytest.raises(ReleaseError, match=r"uv\.lock has redis 3,") as refused:
        shop.installed()
    (advice,) = re.findall(r"`dependency_overrides: (.*)`", refused.value.next_step)
    assert shop.installed("", *json.loads(advice)) == MAIN - {"redis==4"} | {"redis==5"}


def test_dependency_files_chooses_among_locks_and_requirements_files(shop: Shop) -> None:
    shop.lock(*SHAPES["uv"])
    (shop.folder / "poetry.lock").touch()
    with pytest.raises(ReleaseError, match=r"several lock files: uv\.lock, poetry\.lock") as refused:
        shop.installed()
    assert "`dependency_files: [uv.lock]`" in refused.value.next_step
    assert shop.installed(named=["uv.lock"]) == MAIN
    assert "frame==2" in shop.installed(named=["pyproject.toml"])
    with pytest.raises(ReleaseError, match=r"production\.txt does not exist"):
        shop.installed(named=["production.txt"])
    (shop.folder / "production.txt").write_text("easel==1\n")
    assert shop.installed(named=["production.txt"]) == {"easel==1", "redis==5"}


@pytest.mark.parametrize(
    ("tool", "text", "required"),
    [
        ("poetry", f'{NO_PACKAGE}dependencies.python = "^3.13"', ">=3.13,<4.0"),
        ("pipenv", '[requires]\npython_version = "3.13"', ">=3.13"),
    ],
)
def test_the_release_gets_a_python_that_the_lock_is_for(
    shop: Shop, tool: str, text: str, required: str
) -> None:
    shop.write(tool, text)
    app = app_wheel.make(app_source("shop", shop.top), "shop", shop.top / "made")
    assert f"Requires-Python: {required}\n" in wheels.metadata(app.wheel).replace(", ", ",") + "\n"


@pytest.mark.long
@pytest.mark.parametrize("shape", ["poetry", "uv", "pdm"])
def test_exports_for_a_newer_python_than_this_one(shop: Shop, shape: str) -> None:
    tool, text = SHAPES[shape]
    python, text = interpreter.executable("3.14"), text.replace("3.11", "3.14")
    if tool == "poetry":  # only locking needs the interpreter
        shop.write(tool, text)
    else:
        command = (UV,) if tool == "uv" else (dependencies._python(tool), "-m", tool)
        shop.lock(tool, text, ("env", f"UV_PYTHON={python}", f"PDM_PYTHON={python}", *command))
    app = app_wheel.make(app_source("shop", shop.top), "shop", shop.top / "made")
    before = set(shop.folder.iterdir())
    assert "varnish==1" in dependencies.export(app, "3.14", ())
    assert set(shop.folder.iterdir()) == before


def test_refuses_poetrys_tables_as_a_dependency_file(shop: Shop) -> None:
    shop.write(*SHAPES["poetry"])
    with pytest.raises(ReleaseError, match="only Poetry reads"):
        shop.installed(named=["pyproject.toml"])


def test_a_poetry_project_that_is_no_package_is_built_and_imported(shop: Shop) -> None:
    source = f'{POETRY_SOURCE}priority = "supplemental"\n'
    needs = 'dependencies = {python = "^3.11", paint = {version = "*", source = "own"}}\n'
    shop.lock("poetry", NO_PACKAGE + needs + source)
    settings = cluster(shop.top, "shop", "prefork")
    settings.celery_app = "shop"
    archive = release.build(settings, [OWN]).archives[OWN]
    assert wheelhouse.versions(archive)["paint"] == "1"
    for name, file in layer.members(archive):
        if name.endswith(".whl") and "/" not in name:
            (shop.top / name).write_bytes(file.read())
    target = shop.top / "site"
    install = [UV, "pip", "install", "--no-deps", "--python", sys.executable, "--target", str(target)]
    subprocess.run([*install, *shop.top.glob("*.whl")], check=True)
    code = f"import site; site.addsitedir('{target}'); import shop; print(type(shop.app).__name__)"
    assert subprocess.check_output([sys.executable, "-ISc", code], text=True) == "Celery\n"
