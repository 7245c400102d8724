"""The release of an installable project has the project's folder, under the rules of a plain folder."""

from __future__ import annotations

import os
import subprocess
import zipfile

import pytest

from clusterkit.ops.build import app_wheel, package_folder
from clusterkit.ops.build.private_files import Selection
from clusterkit.ops.inventory.model import app_source
from tests.component.runtime.release.test_hook import release, run
from tests.support.harness import ROOT
from tests.unit.ops.build.test_app_wheel import git, write

#: The wheel has neither subpackages nor data files.
PYPROJECT = """
[build-system]
requires = ["setuptools>=80"]
build-backend = "setuptools.build_meta"
[project]
name = "shop"
version = "1"
[tool.setuptools]
packages = ["shop"]
"""
#: A backend that writes a module, as one that compiles an extension does.
BACKEND = """
import zipfile
def build_wheel(folder, *_):
    with zipfile.ZipFile(f"{folder}/shop-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("shop/__init__.py", "from shop.built import VERSION")
        wheel.writestr("shop/built.py", "VERSION = 'built'")
        wheel.writestr("company/orders/__init__.py", "")
        wheel.writestr("shop-1.dist-info/METADATA", "Metadata-Version: 2.1\\nName: shop\\nVersion: 1\\n")
    return "shop-1-py3-none-any.whl"
"""
OWN_BACKEND = '[build-system]\nrequires = []\nbuild-backend = "own"\nbackend-path = ["."]\n'


def make(tmp_path, files, app="shop", selection=Selection()):  # noqa: B008 - immutable
    write(folder := tmp_path / "project", **{"pyproject.toml": PYPROJECT} | files)
    git(folder, "init")
    return app_wheel.make(app_source(".", folder), app, tmp_path / "made", selection=selection)


def install(tmp_path, app):
    python, packages = release(tmp_path)
    with zipfile.ZipFile(app.wheel) as wheel:
        assert len(wheel.namelist()) == len(set(wheel.namelist()))
        wheel.extractall(packages)
    return python, packages


def shipped(app):
    with zipfile.ZipFile(app.wheel) as wheel:
        return {name for name in wheel.namelist() if ".dist-info" not in name and not name.endswith(".pth")}


@pytest.mark.parametrize("source", ["", "src/"])
def test_hooks_and_services_find_the_files_that_the_wheel_lacks(tmp_path, source):
    files = {
        "pyproject.toml": PYPROJECT + (f'package-dir."" = "{source}"' if source else ""),
        f"{source}shop/__init__.py": "",
        f"{source}shop/mail/__init__.py": "",
        f"{source}shop/mail/invoice.html": "invoice",
        "make_celery.py": "import shop.mail, importlib.resources as r\n"
        "print(shop.__file__, r.files(shop.mail).joinpath('invoice.html').read_text())",
        "alembic.ini": "[alembic]\n",
        "bin/migrate": "#!/bin/sh",
    }
    write(tmp_path / "project", **files)
    (tmp_path / "project/bin/migrate").chmod(0o755)
    app = make(tmp_path, files, "make_celery:app")
    python, packages = install(tmp_path, app)

    service = subprocess.check_output([python, "-I", "-c", "import make_celery"], text=True)
    assert service == f"{packages}/app-project/{source}shop/__init__.py invoice\n"
    (hook,) = run("cat alembic.ini $CLUSTERKIT_APP_FOLDER/bin/migrate", directory=tmp_path, python=python)
    assert hook.output == "[alembic]\n#!/bin/sh"
    assert zipfile.ZipFile(app.wheel).getinfo("app-project/bin/migrate").external_attr >> 16 & 0o111
    assert app.remarks == ()


@pytest.mark.parametrize("source", ["", "src/"])
def test_a_service_finds_the_files_beside_its_package(tmp_path, source):
    """As a Django project does, whose `BASE_DIR / "templates"` is in no wheel."""
    base = f"import pathlib; BASE_DIR = pathlib.Path(__file__).parents[{1 + bool(source)}]"
    files = {
        "pyproject.toml": PYPROJECT + (f'package-dir."" = "{source}"' if source else ""),
        f"{source}shop/__init__.py": base,
        "make_celery.py": "import shop; print((shop.BASE_DIR / 'templates/mail.html').read_text())",
        "templates/mail.html": "welcome",
    }
    python, _ = install(tmp_path, make(tmp_path, files, "make_celery:app"))
    assert subprocess.check_output([python, "-I", "-c", "import make_celery"], text=True) == "welcome\n"


def test_the_package_keeps_its_metadata_and_hides_no_dependency(tmp_path):
    files = {"pyproject.toml": OWN_BACKEND, "own.py": BACKEND, "shop/__init__.py": "", "celery.py": "1 / 0"}
    app = make(tmp_path, files | {"company/orders/__init__.py": ""})
    assert {name for name in shipped(app) if "app-project" not in name} == {"company/orders/__init__.py"}
    python, packages = install(tmp_path, app)
    (packages / "celery.py").write_text("")
    code = "import celery, importlib.metadata as m; print(m.version(*m.packages_distributions()['shop']))"
    assert subprocess.check_output([python, "-I", "-c", code], text=True) == "1\n"
    with zipfile.ZipFile(app.wheel) as wheel:
        assert wheel.read("shop-1.dist-info/RECORD").decode().split(",,\n")[:-1] == wheel.namelist()


@pytest.mark.parametrize(
    "files",
    [
        pytest.param(
            {"pyproject.toml": OWN_BACKEND, "own.py": BACKEND, "shop/__init__.py": "", "shop/a.html": ""},
            id="the build puts files beside the package",
        ),
        pytest.param(
            {"pyproject.toml": PYPROJECT + 'package-dir."" = "src"', "shop.py": "1 / 0"}
            | {"src/shop/__init__.py": "", "src/shop/a.html": ""},
            id="a script has the package's name",
        ),
    ],
)
def test_a_package_that_cannot_move_stays_installed_with_its_data_files(tmp_path, files):
    python, packages = install(tmp_path, make(tmp_path, files))
    service = subprocess.check_output([python, "-I", "-c", "import shop; print(*shop.__path__)"], text=True)
    assert service == f"{packages}/shop\n"
    assert (packages / "shop/a.html").exists()


def test_the_sources_do_not_hide_a_built_module_from_a_hook(tmp_path):
    files = {
        "pyproject.toml": OWN_BACKEND,
        "own.py": BACKEND,
        ".gitignore": "built.py",
        "shop/__init__.py": "VERSION = 'source'",
        "shop/built.py": "VERSION = 'stale'",
        "manage.py": "import shop; print(shop.VERSION)",
        "company/__init__.py": "",
        "company/orders/__init__.py": "",
    }
    app = make(tmp_path, files)
    python, packages = install(tmp_path, app)
    results = run("python manage.py", "python -m manage", directory=tmp_path, python=python)
    assert [result.output for result in results] == ["built\n", "built\n"]
    assert not (packages / "company/__init__.py").exists(), "other packages share this namespace"
    assert app.remarks == ()


def test_a_package_and_a_plain_folder_leave_out_the_same_files(tmp_path):
    hosts = "deploy/clusters/local/hosts.yml"
    kept = {"shop/__init__.py": "", "alembic.ini": "", "dump/wanted.sql": "", ".gitignore": "dump/\nkey.json"}
    names = ("dump/users.sql", "key.json", "shop/key.json", ".env", "live.env", ".cluster/x", "venv/x")
    files = kept | dict.fromkeys(names, "A=1") | {hosts: (ROOT / hosts).read_text()}
    apps = {}
    for kind, pyproject in {"package": PYPROJECT, "plain": "[project]\ndependencies = []"}.items():
        selection = Selection(("dump/wanted.sql",), (tmp_path / kind / "project/live.env",))
        apps[kind] = make(tmp_path / kind, files | {"pyproject.toml": pyproject}, selection=selection)
    expected = {f"app-project/{name}" for name in (*kept, "pyproject.toml")}
    assert shipped(apps["package"]) == expected
    assert apps["package"].remarks == apps["plain"].remarks
    assert ".env, dump/users.sql, key.json, live.env, shop/key.json: " in apps["package"].remarks[0]


def test_leaves_out_a_list_of_packages_with_a_password(tmp_path):
    files = {"shop/__init__.py": "", "requirements/ci.txt": "--index-url https://me:secret@pypi.example/"}
    app = make(tmp_path, files | {os.fsdecode(b"caf\xe9.txt"): ""})
    assert shipped(app) == {"app-project/shop/__init__.py", "app-project/pyproject.toml"}
    assert app.remarks == ("the release does not include requirements/ci.txt: a URL there has a password",)


def test_reports_the_size_of_a_large_folder(tmp_path):
    (remark,) = make(tmp_path, {"shop/__init__.py": "", "docs/film": "x" * package_folder.LARGE}).remarks
    assert "add 10 MB to its package, of which docs has 10 MB" in remark
