"""Files that git ignores, env files and files with secrets enter a release only on purpose."""

from __future__ import annotations

import zipfile

import pytest

from clusterkit.ops.build import import_failure, plain_folder, release
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory import loader
from clusterkit.ops.state.sharing import layer
from clusterkit.runtime.release import import_error
from tests.support.harness import ROOT
from tests.unit.ops.build.test_app_wheel import git, write

PROJECT = '[project]\nname = "shop"\nversion = "1"\ndependencies = []\n'
BACKEND = PROJECT + '[build-system]\nrequires = ["{}"]\nbuild-backend = "{}"\n'
SETUPTOOLS = BACKEND.format("setuptools>=80", "setuptools.build_meta") + (
    '[tool.setuptools]\npackages = ["shop"]\npackage-data."*" = ["**"]\n'
)
UV = BACKEND.format("uv_build", "uv_build") + '[tool.uv.build-backend]\nmodule-root = ""\n'
HATCH = BACKEND.format("hatchling", "hatchling.build")
IGNORED = {
    "shop/local_settings.py": "DEBUG = 1",
    "shop/key.json": "{}",
    "shop/data/de.mo": "",
    "shop/data/dump": "",
}
SETTINGS = "deploy/clusters/{}/group_vars/all.yml"


def repository(folder, pyproject, **files):
    hosts = "deploy/clusters/local/hosts.yml"
    ignore = "local_settings.py\nkey.json\ndata/\nversion.py\n"
    write(folder, **{"pyproject.toml": pyproject, "shop/__init__.py": "", ".gitignore": ignore}, **files)
    write(folder, **{hosts: (ROOT / hosts).read_text()})
    git(folder, "init")
    (folder / ".cluster").mkdir()
    (cache := ROOT / ".cluster/wheels").mkdir(parents=True, exist_ok=True)
    (folder / ".cluster/wheels").symlink_to(cache)


def cluster_of(folder, settings=""):
    write(folder, **{SETTINGS.format("local"): f"celery_app: shop\nservice_backend: supervisor\n{settings}"})
    return loader.load("local", folder)


def packed(folder, settings="", package="shop"):
    """Build a release, and return the names of the files of ``package``, and the build's warnings."""
    built = release.build(cluster_of(folder, settings), [release.own_target()])
    names = set()
    for member, file in layer.members(*built.archives.values()):
        if member.startswith((package, "app_source")):
            names |= {name.split(f"/{plain_folder.NAME}/")[-1] for name in zipfile.ZipFile(file).namelist()}
    names = {name.removeprefix("app-project/") for name in names}
    inside = {name.partition("/")[2] for name in names if name.startswith(f"{package}/") and name[-1] != "/"}
    return inside - {"__init__.py"}, " ".join(built.notes)


@pytest.mark.parametrize("pyproject", [PROJECT, SETUPTOOLS], ids=["plain folder", "setuptools"])
def test_leaves_out_what_git_ignores_unless_the_inventory_names_it(tmp_path, pyproject):
    repository(tmp_path, pyproject, **IGNORED)
    files, warning = packed(tmp_path)
    assert files == set()
    assert "shop/data/, shop/key.json, shop/local_settings.py: files that git ignores" in warning
    named = "include_ignored: [shop/local_settings.py, '*.mo']"
    assert packed(tmp_path, named)[0] == {"local_settings.py", "data/de.mo"}

    before = release.build(cluster_of(tmp_path, named), [release.own_target()]).id
    assert release.is_outdated(cluster_of(tmp_path), before)
    write(tmp_path, **{"shop/local_settings.py": "DEBUG = 0"})
    assert release.build(cluster_of(tmp_path, named), [release.own_target()]).id != before
    (tmp_path / "shop/local_settings.py").unlink()
    with pytest.raises(ReleaseError, match=r"'shop/local_settings\.py' matches no file"):
        packed(tmp_path, named)


@pytest.mark.parametrize("pyproject", [PROJECT, SETUPTOOLS], ids=["plain folder", "setuptools"])
def test_leaves_out_the_env_files_and_secrets_of_every_cluster(tmp_path, pyproject):
    other = "env_file: shop/live.env\nsecrets: {TOKEN: {file: ../../../shop/tokens.yml}}"
    files = dict.fromkeys(("shop/own.env", "shop/live.env", "shop/tokens.yml", "shop/page.html"), "A=1")
    repository(tmp_path, pyproject, **files, **{SETTINGS.format("live"): other})
    git(tmp_path, "add", "shop")
    assert packed(tmp_path, "env_file: shop/own.env")[0] == {"page.html"}
    with pytest.raises(ReleaseError, match="matches no file"):
        packed(tmp_path, "include_ignored: [shop/live.env]")


def test_refuses_the_wheel_of_a_backend_that_packs_a_private_file(tmp_path):
    repository(tmp_path, UV, **{"shop/key.json": "{}"})
    with pytest.raises(ReleaseError, match=r"contains shop/key\.json, which git ignores") as refused:
        packed(tmp_path)
    line = refused.value.next_step.split("`")[1]
    assert packed(tmp_path, line)[0] == {"key.json"}
    write(tmp_path, **{"shop/live.env": "A=1"})
    with pytest.raises(ReleaseError, match=r"contains shop/live\.env, which may have passwords"):
        packed(tmp_path, f"{line}\nenv_file: shop/live.env")


def test_keeps_what_the_build_writes_or_the_project_declares(tmp_path):
    hook = """
from hatchling.builders.hooks.plugin.interface import BuildHookInterface
class Hook(BuildHookInterface):
    def initialize(self, _, data):
        open("shop/version.py", "w").close()
        data["artifacts"].append("shop/version.py")
"""
    tables = '[tool.hatch.build]\nartifacts = ["*.mo"]\nhooks.custom = {}\n'
    repository(tmp_path, HATCH + tables, **IGNORED, **{"hatch_build.py": hook, "shop/version.py": ""})
    assert packed(tmp_path)[0] == {"version.py", "data/de.mo"}


def test_leaves_out_the_ignored_files_of_a_sibling_project(tmp_path):
    sibling = {
        "pyproject.toml": SETUPTOOLS.replace("shop", "shared"),
        "shared/__init__.py": "",
        "shared/key.json": "",
    }
    write(tmp_path / "shared", **sibling, **{".gitignore": "key.json"})
    git(tmp_path / "shared", "init")
    sources = '[tool.uv.sources]\nshared = {path = "../shared"}\n'
    repository(tmp_path / "shop", PROJECT.replace("[]", '["shared"]') + sources, **{"shop/page.html": ""})
    assert packed(tmp_path / "shop", package="shared")[0] == set()
    assert packed(tmp_path / "shop", "include_ignored: [../shared/shared/key.json]", "shared")[0] == {
        "key.json"
    }


@pytest.mark.parametrize(
    "error",
    [
        ModuleNotFoundError("No module named 'shop.local_settings'"),
        ImportError("cannot import name 'local_settings' from partially initialized module 'shop' (/x)"),
    ],
)
def test_a_failed_import_says_that_git_ignores_the_module(tmp_path, error):
    repository(tmp_path, PROJECT, **IGNORED)
    explained = import_failure.explain("", f"h1: failed\n{import_error.summary(error)}", cluster_of(tmp_path))
    assert "git ignores shop/local_settings.py" in str(explained)
    assert '`include_ignored: ["shop/local_settings.py"]`' in explained.next_step
