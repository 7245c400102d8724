"""Releases of an app whose repository also holds the clusters' inventories and state."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from clusterkit.ops.build import plain_folder, project, release
from clusterkit.ops.build.private_files import Selection
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model.app import app_source
from tests.component.ops.build.test_release import build
from tests.unit.ops.build.test_app_wheel import git, make, write

PLAIN = '[project]\nname = "plain"\nversion = "1"\ndependencies = []\n'
#: Relies on automatic package discovery, and takes its version from git.
SETUPTOOLS = """
[build-system]
requires = ["setuptools", "setuptools-scm"]
build-backend = "setuptools.build_meta"
[project]
name = "plain"
dynamic = ["version"]
[tool.setuptools_scm]
"""
EVERYTHING = f"""{PLAIN}
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"
[tool.hatch.build]
include = ["*"]
"""
PRIVATE = {
    "deploy/clusters/production/vault.yml": "changed",
    "deploy/clusters/production/secrets.yml": "TOKEN: secret",
    ".cluster/local/client.json": "{}",
}


def repository(folder: Path, pyproject: str) -> Path:
    files = {
        "pyproject.toml": pyproject,
        "plain/__init__.py": "",
        ".gitignore": "secrets.yml\n",
        "deploy/clusters/production/hosts.yml": "",
        "deploy/clusters/production/vault.yml": "",
    }
    write(folder, **files)
    for command in ("init", "add .", "commit -m first", "tag v1"):
        git(folder, *command.split())
    return folder


def test_two_clones_build_the_same_release(tmp_path: Path) -> None:
    repository(tmp_path / "a/app", PLAIN)
    git(tmp_path, "clone", "a/app", "b/renamed")
    write(tmp_path / "b/renamed", **PRIVATE, **{"removed/__pycache__/old.pyc": ""})
    first, second = build(tmp_path / "a", "app"), build(tmp_path / "b", "renamed")
    assert first.id == second.id
    assert first.archives != second.archives


@pytest.mark.parametrize(
    ("pyproject", "version"), [(PLAIN, "0"), (SETUPTOOLS, "1")], ids=["plain folder", "setuptools-scm"]
)
def test_inventories_and_state_stay_out_of_the_wheel(tmp_path: Path, pyproject: str, version: str) -> None:
    folder = repository(tmp_path / "app", pyproject)
    before = release.tree_digest(folder)
    write(folder, **PRIVATE)
    app = make(tmp_path, "app", "plain")
    with zipfile.ZipFile(app.wheel) as wheel:
        parts = {part for name in wheel.namelist() for part in name.split("/")}
    assert parts & {"plain", "deploy", ".cluster"} == {"plain"}
    assert (app.wheel.name.split("-")[1], app.remarks) == (version, ())
    assert release.tree_digest(folder) == before


def test_refuses_a_wheel_that_contains_an_inventory(tmp_path: Path) -> None:
    repository(tmp_path / "app", EVERYTHING)
    with pytest.raises(ReleaseError, match="wheel contains deploy/clusters/production/"):
        make(tmp_path, "app", "plain")


def test_keeps_the_apps_own_folders_with_the_same_names(tmp_path: Path) -> None:
    own = {"deploy/nginx.conf": "", "plain/deploy/clusters/models.py": ""}
    write(tmp_path, **own, **{"deploy/clusters/local/hosts.yml": ""})
    assert set(project.files(tmp_path)) == {tmp_path / name for name in own}


TEAM = {
    "infra/prod/hosts.ini": "",
    "infra/prod/group_vars/all.yml": "ansible_become_password: secret",
    "infra/staging/host_vars/db1.yml": "db_password: secret",
}
CONFIG = "[defaults]\nvault_identity_list = a@infra/a, b@infra/b\nprivate_key_file: ./infra/id\n"
NAMED = dict.fromkeys(("infra/a", "infra/b", "infra/id"), "secret")


def with_team(folder: Path, pyproject: str, files: dict[str, str]) -> Path:
    source = {
        "deploy/clusters/production/group_vars/all.yml": "hosts_from: {inventory: infra/prod/hosts.ini}"
    }
    write(folder, **{"pyproject.toml": pyproject, "plain/__init__.py": ""}, **source, **TEAM, **files)
    return folder


@pytest.mark.parametrize(
    ("files", "kept"),
    [
        ({"infra/ansible.cfg": "", "infra/roles/db/vars/main.yml": "secret"}, set()),
        ({"ansible.cfg": CONFIG, "infra/logo.png": "", **NAMED}, {"infra/logo.png"}),
        ({"infra/ansible.cfg": "", "infra/__init__.py": ""}, {"infra/__init__.py"}),
        ({"infra/prod/settings.py": ""}, {"infra/prod/settings.py"}),
    ],
    ids=["own folder", "ansible.cfg at the top", "in a package", "no ansible.cfg"],
)
def test_the_inventory_in_any_clusters_hosts_from_stays_out_of_the_release(
    tmp_path: Path, files: dict[str, str], kept: set[str]
) -> None:
    folder = with_team(tmp_path / "app", PLAIN, files)
    app = make(tmp_path, "app", "plain")
    with zipfile.ZipFile(app.wheel) as wheel:
        packed = {name.partition(f"/{plain_folder.NAME}/")[2] for name in wheel.namelist() if name[-1] != "/"}
    assert packed == {"", "pyproject.toml", "plain/__init__.py", *kept}
    assert "infra/" in app.remarks[0]
    before = release._fingerprint(app_source("app", tmp_path), (), Selection())
    write(folder, **dict.fromkeys(TEAM, "edited"))
    assert release._fingerprint(app_source("app", tmp_path), (), Selection()) == before


def test_refuses_a_wheel_that_contains_the_inventory_in_hosts_from(tmp_path: Path) -> None:
    with_team(tmp_path / "app", EVERYTHING.replace('"*"', '"plain", "infra"'), {})
    with pytest.raises(ReleaseError, match="wheel contains infra/prod/"):
        make(tmp_path, "app", "plain")
