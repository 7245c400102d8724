"""Building the app's wheel from each kind of project, and the errors for unusable ones."""

from __future__ import annotations

import subprocess
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
from celery import Celery

from clusterkit.ops.build import app_wheel, repository
from clusterkit.ops.build.app_inputs import App
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model import app_source
from clusterkit.runtime.core.config import app_setup
from clusterkit.runtime.release.checks import rules
from clusterkit.runtime.release.checks.collect import facts

pytestmark = pytest.mark.component
PACKAGE = """
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
[project]
name = "shop"
version = "1"
"""


def make(folder: Path, source: str, name: str = "shop.worker") -> App:
    return app_wheel.make(app_source(source, folder), name, folder / "made")


def write(folder: Path, **files: str) -> None:
    """Write ``files``, given as relative path -> text."""
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def git(folder: Path, *arguments: str) -> None:
    identity = ["-c", "user.name=t", "-c", "user.email=t@example.org"]
    subprocess.run(["git", *identity, *arguments], cwd=folder, check=True, capture_output=True)


@pytest.fixture
def repo(tmp_path: Path) -> Path:
    """A repository with two projects, of which one was changed after the tag v1."""
    folder = tmp_path / "company"
    write(
        folder,
        **{
            "web/requirements.txt": "celery",
            "jobs/pyproject.toml": PACKAGE,
            "jobs/src/shop/__init__.py": "red",
        },
    )
    git(folder, "init", "-b", "main")
    git(folder, "add", ".")
    git(folder, "commit", "-m", "red")
    git(folder, "tag", "v1")
    write(folder, **{"jobs/src/shop/__init__.py": "blue"})
    git(folder, "commit", "-am", "blue")
    return folder


def test_builds_the_ref_and_subdirectory_of_a_git_url(repo: Path, tmp_path: Path) -> None:
    url = f"git+file://{repo}"
    wheel = make(tmp_path, f"{url}@v1#subdirectory=jobs").wheel
    assert zipfile.ZipFile(wheel).read("app-project/src/shop/__init__.py") == b"red"
    assert repository.commit(f"{url}@v1#subdirectory=jobs") != repository.commit(url)


def test_suggests_the_closest_subdirectory(repo: Path, tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="has no folder job") as refused:
        make(tmp_path, f"git+file://{repo}#subdirectory=job")
    assert refused.value.next_step == "Did you mean 'jobs'?"


def test_failed_build_shows_the_backends_output(tmp_path: Path) -> None:
    write(
        tmp_path / "shop",
        **{
            "pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "own"\nbackend-path = ["."]\n',
            "own.py": "def build_wheel(*_):\n    raise SystemExit('no folder found for shop')\n",
        },
    )
    with pytest.raises(ReleaseError, match=r"(?s)building .*shop failed:.*no folder found for shop"):
        make(tmp_path, "shop")


def test_ignores_the_projects_python_version_file(tmp_path: Path) -> None:
    write(tmp_path, **{"pyproject.toml": PACKAGE, ".python-version": "3.99", "src/shop/__init__.py": ""})
    assert make(tmp_path, ".").wheel.exists()


@pytest.mark.parametrize(
    "project", [PACKAGE, '[project]\ndependencies = ["celery"]'], ids=["package", "folder"]
)
def test_reports_what_the_release_lacks_of_an_ignored_requirements_file(
    tmp_path: Path, project: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = "celery>=5 # met\nredis==1.0 \\\n --hash=sha256:0\n"
    base += "Left_Out\nold; os_name=='nt'"
    files = {
        "requirements.txt": "-r lists/base.txt\nown @ git+ssh://git@example.org/own",
        "lists/base.txt": base,
    }
    write(tmp_path / "shop", **files, **{"pyproject.toml": project, "src/shop/__init__.py": ""})
    with zipfile.ZipFile(make(tmp_path, "shop").wheel) as wheel:
        assert b"example.org" not in wheel.read(app_setup.IGNORED_REQUIREMENTS)
        wheel.extractall(tmp_path / "installed")
    monkeypatch.setattr(app_setup, "installed", (tmp_path / "installed").joinpath)
    manifest = facts.of(Celery(set_as_current=False), [])
    (rule,) = (rule for rule in rules.every() if rule.id == "ignored-requirements")
    found = rule.apply(SimpleNamespace(exclude_packages=["left-out"]), manifest)
    assert found
    assert found.subjects == (f"redis is {redis.__version__}, not ==1.0", "own is not installed")


def test_project_can_read_its_version_from_git(repo: Path, tmp_path: Path) -> None:
    write(
        repo,
        **{
            "pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "own"\nbackend-path = ["."]\n',
            "own.py": "import subprocess\ndef build_wheel(*_):\n"
            "    raise SystemExit(subprocess.getoutput('git describe --tags'))\n",
        },
    )
    with pytest.raises(ReleaseError, match=r"v1-1-g"):
        make(tmp_path, "company")


@pytest.mark.parametrize(
    ("address", "refused"),
    [("https://me:secret@pypi.example/simple", True), ("https://me:${TOKEN}@pypi.example/simple", False)],
)
def test_rejects_a_literal_password_in_requirements(tmp_path: Path, address: str, refused: bool) -> None:
    write(
        tmp_path / "shop", **{"worker.py": "", "requirements.txt": f"--extra-index-url {address}\ncelery\n"}
    )
    if not refused:
        assert make(tmp_path, "shop").requirements == (tmp_path / "shop" / "requirements.txt",)
        return
    with pytest.raises(ReleaseError, match=r"requirements\.txt has a password") as error:
        make(tmp_path, "shop")
    assert "secret" not in str(error.value)


def test_rejects_a_password_in_dependencies_but_not_in_the_readme(tmp_path: Path) -> None:
    readme = 'readme = "README.md"\n'
    write(
        tmp_path,
        **{
            "pyproject.toml": PACKAGE + readme,
            "README.md": "DATABASE_URL=postgres://me:secret@localhost/shop",
            "src/shop/__init__.py": "",
        },
    )
    make(tmp_path, ".")
    needs = 'dependencies = ["orders @ https://me:secret@example.org/orders-1-py3-none-any.whl"]\n'
    write(tmp_path, **{"pyproject.toml": PACKAGE + readme + needs})
    with pytest.raises(ReleaseError, match=r"METADATA has a password"):
        make(tmp_path, ".")
