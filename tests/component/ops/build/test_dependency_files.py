"""Requirements files and TOML files are read as pip and uv read them."""

from __future__ import annotations

import subprocess
import sys

import pytest

from clusterkit.ops.build import app_wheel, release, requirements, wheelhouse
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.init import scaffold
from tests.component.ops.build.test_locks import SHAPES, shop  # noqa: F401 - the fixture
from tests.component.ops.build.test_release import OWN, cluster, make_project
from tests.component.ops.build.test_wheelhouse import PROJECT, wheel
from tests.unit.ops.build.test_app_wheel import make, write

# ruff: noqa: F811 - the fixture


@pytest.mark.parametrize(("encoding", "is_package"), [("utf-8-sig", False), ("utf-16", True)])
def test_a_change_in_an_included_file_reaches_the_release(tmp_path, encoding, is_package):
    folder = make_project(tmp_path)
    if not is_package:
        (folder / "pyproject.toml").unlink()
    (folder / "requirements.txt").write_text(f"-r ../base.txt\n--find-links {tmp_path}/files\n", encoding)
    settings = cluster(tmp_path, "plain", "prefork")
    settings.dependency_files = ("requirements.txt",)
    for version in "21":
        wheel(tmp_path / "files", "clusterkit_test_paint", version)
        (tmp_path / "base.txt").write_text(f"clusterkit-test-paint=={version}\n", encoding)
        archive = release.build(settings, [OWN]).archives[OWN]
        assert wheelhouse.versions(archive)["clusterkit-test-paint"] == version


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_reads_every_line_of_an_ignored_requirements_file(tmp_path, encoding):
    text = "first==1  # café\r\nsecond \\\r\n  >=2\r\n-c limits.txt\r\n"
    text += "--requirement='more files.txt'\r\n-e .\r\n"
    (tmp_path / "requirements.txt").write_text(text, encoding)
    write(tmp_path, **{"limits.txt": "unused<1", "more files.txt": "third ; os_name == 'posix'"})
    expected = ["first==1", "second>=2", 'third; os_name == "posix"']
    assert app_wheel._lines(tmp_path / "requirements.txt") == expected


def test_starts_pip_again_only_after_a_change(tmp_path, monkeypatch):
    write(
        tmp_path, **{"a.txt": "-r b.txt", "b.txt": "-r c.txt", "c.txt": "one  # via -r c.in", "d.txt": "two"}
    )
    starts, run = [], requirements.run
    monkeypatch.setattr(requirements, "run", lambda *arguments: starts.append(1) or run(*arguments))
    assert (requirements.included(tmp_path / "c.txt"), starts) == ([], [])
    for read in (requirements.included, requirements.read):
        assert ([line.text for line in read(tmp_path / "a.txt")], len(starts)) == (["one"], 1)
    write(tmp_path, **{"b.txt": "-r d.txt"})
    assert [line.text for line in requirements.read(tmp_path / "a.txt")] == ["two"]


def test_finds_a_password_in_a_utf_16_file(tmp_path):
    write(tmp_path / "shop", **{"worker.py": ""})
    (tmp_path / "shop/requirements.txt").write_text("-i https://me:secret@pypi.example/simple", "utf-16")
    with pytest.raises(ReleaseError, match="has a password"):
        make(tmp_path, "shop")


def test_a_variable_is_neither_in_the_digest_nor_in_an_error(tmp_path, monkeypatch):
    file, digests = tmp_path / "requirements.txt", set()
    file.write_text("own @ https://me:${TOKEN}@pypi.example/own-1.tar.gz")
    for token in ("first", "second"):
        monkeypatch.setenv("TOKEN", token)
        digests.add(requirements.digest(requirements.read(file)))
    assert len(digests) == 1
    file.write_text(f"{file.read_text()} --no-such-option")
    with pytest.raises(ReleaseError, match=r"(?s)requirements\.txt failed.*no-such-option") as refused:
        requirements.read(file)
    assert "second" not in str(refused.value)


@pytest.mark.parametrize(
    ("line", "more"), [("-e .", set()), (".[art]", {"paint==1"}), ("shop @ file://FOLDER", set())]
)
def test_a_requirements_file_may_list_the_app_itself(shop, line, more):
    extras = 'optional-dependencies = {art = ["shop[colours]"], colours = ["paint"]}\n'
    shop.write("uv", PROJECT.format(name="shop", needs='["varnish"]') + extras)
    text = f"--index-url {shop.index}\n{line.replace('FOLDER', str(shop.folder))}\nvarnish==1\n"
    (shop.folder / "requirements.txt").write_text(text)
    assert shop.installed(named=["requirements.txt"]) == {"varnish==1", "redis==5", *more}


def test_reads_a_lock_file_with_toml_1_1(shop):
    shop.lock(*SHAPES["uv"])
    app = make(shop.top, "shop")
    before, lock = wheelhouse.requirements(app), shop.folder / "uv.lock"
    lock.write_text(lock.read_text().replace("source = { registry", "source = {\n  registry"))
    assert wheelhouse.requirements(app) == before
    assert "varnish==1" in shop.installed()


def test_reads_a_pyproject_with_a_byte_order_mark_and_accents_in_an_ascii_locale(tmp_path):
    write(tmp_path, **{"shop.py": "import celery\napp = celery.Celery()\n"})
    text = '[project]\nname = "shop"\nversion = "1"\ndescription = "café"\ndependencies = ["celery"]\n'
    (tmp_path / "pyproject.toml").write_text(text, "utf-8-sig")
    assert scaffold.init(tmp_path).found
    code = "import pathlib; from clusterkit.ops.build.plain_folder import pyproject"
    code += "; print(ascii(pyproject(pathlib.Path())))"
    variables = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    assert rb"caf\xe9" in subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=variables)
