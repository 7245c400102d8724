"""A folder that is not a package is deployed with its layout intact."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from clusterkit.ops.build import dependencies, plain_folder
from clusterkit.ops.common.errors import ReleaseError
from tests.unit.ops.build.test_app_wheel import git

POETRY = '[build-system]\nbuild-backend = "poetry.core.masonry.api"\n[tool.poetry]\n'
#: A typical Django project, including files that must not be deployed.
FILES = {
    "requirements.txt": "Django",
    ".gitignore": "db.sqlite3\nmedia/\n.env\n",
    "backend/manage.py": "",
    "backend/mysite/__init__.py": "",
    "backend/mysite/settings.py": (
        "from pathlib import Path\nHELLO = Path(__file__).parent.parent / 'templates/mail/hello.html'\n"
    ),
    "backend/templates/mail/hello.html": "Hello",
    "backend/static/my-lib/a.js": "",
    "backend/db.sqlite3": "",
    "backend/media/photo.jpg": "",
    "backend/.env": "PASSWORD=1",
    "env/pyvenv.cfg": "",
    "env/lib/other.py": "",
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        path = tmp_path / "store" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return tmp_path / "store"


def test_modules_are_importable_and_find_their_files(project: Path, tmp_path: Path) -> None:
    subprocess.run(["git", "init", "-q", project], check=True)
    private = plain_folder.ignored(project)
    wheel = plain_folder.wheel(project, "mysite", tmp_path / "wheel", private=private)
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    site = next(tmp_path.glob("*.data")) / "purelib"
    source = site / plain_folder.NAME
    packed = {str(path.relative_to(source)) for path in source.rglob("*") if path.is_file()}
    assert packed == {name for name in FILES if not name.startswith("env/")} - {
        *("backend/db.sqlite3", "backend/media/photo.jpg", "backend/.env")
    }
    code = f"import site; site.addsitedir('{site}'); from mysite.settings import *; print(HELLO.read_text())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "Hello\n"
    assert plain_folder.left_out(project, private) == ["backend/.env", "backend/db.sqlite3", "backend/media/"]


def test_deploys_a_folder_that_git_ignores_entirely(project: Path) -> None:
    subprocess.run(["git", "init", "-q", project.parent], check=True)
    (project.parent / ".gitignore").write_text("store/\n")
    assert plain_folder.ignored(project) == frozenset()


@pytest.mark.parametrize(
    ("settings", "package"),
    [
        ("[tool.ruff]\n", False),
        ('[project]\nname = "store"\nversion = "1"\ndependencies = ["Django"]\n', False),
        ('[build-system]\nrequires = ["poetry-core"]\n[tool.poetry]\npackage-mode = false\n', False),
        ('[build-system]\nrequires = ["hatchling"]\n[tool.uv]\npackage = false\n', False),
        ('[build-system]\nrequires = ["hatchling"]\n', True),
        (f'{POETRY}name = "store"\n', False),
        (f'{POETRY}name = "Backend"\n', True),
        (f'{POETRY}name = "store"\npackages = [{{include = "mysite", from = "backend"}}]\n', True),
        ('[project]\nname = "store"\n[tool.setuptools]\npackages = ["store"]\n', True),
    ],
    ids=[
        *("tools alone", "uv init", "poetry without package", "uv without package", "hatch"),
        *("poetry --no-root", "poetry", "poetry with packages", "setuptools"),
    ],
)
def test_pyproject_is_a_package_only_with_build_settings(project: Path, settings: str, package: bool) -> None:
    (project / "pyproject.toml").write_text(settings)
    assert plain_folder.is_package(project) == package


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        ("backend/requirements.txt", "store/backend"),
        ("requirements/production.txt", "`dependency_files: [requirements/production.txt]`"),
        ("backend/Pipfile", "store/backend"),
        ("shop.py", "such as celery"),
    ],
)
def test_suggests_a_fix_for_a_folder_without_requirements(tmp_path: Path, file: str, advice: str) -> None:
    path = tmp_path / "store" / file
    path.parent.mkdir(parents=True)
    path.touch()
    with pytest.raises(ReleaseError, match=r"has no requirements\.txt, Pipfile or") as refused:
        dependencies.files(tmp_path / "store")
    assert advice in refused.value.next_step


def test_lists_what_a_submodule_ignores(project):
    (project / "backend/.gitignore").write_text("db.sqlite3")
    for command in ("init", "add manage.py", "commit -m first"):
        git(project / "backend", *command.split())
    git(project, "init")
    git(project, "submodule", "add", "./backend", "backend")
    assert plain_folder.ignored(project) == {project / "backend/db.sqlite3"}
