"""The commonest shapes of a project move in without an edit, by the commands of the guide for a new user."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import psycopg
import pytest

from tests.support.commands import checkout, userproject
from tests.support.harness import MAKE_TIMEOUT, PORT_BASE, ROOT, WAIT_TIMEOUT, eventually, kill_all
from tests.support.servers.ports import free_ports
from tests.support.servers.postgres import Postgres
from tests.unit.ops.build.test_app_wheel import write

pytestmark = pytest.mark.alone
GUIDE = (ROOT / "docs/howto/bring-your-own-app.md").read_text(encoding="utf-8")
PYTHON = f"FROM python:3.{sys.version_info.minor}-slim\n"
DJANGO = ["celery", "django>=5.2,<6", "django-celery-beat", "dj-database-url", "psycopg"]
DATABASE = "DATABASE_URL=postgres://postgres@db/shop"
#: A Django project whose default settings need a package that production lacks.
CODE = {
    ".gitignore": "__pycache__\n",
    "manage.py": """\
import os, sys
from django.core.management import execute_from_command_line

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings.local")
execute_from_command_line(sys.argv)
""",
    "config/__init__.py": "from config.celery_app import app\n",
    "config/celery_app.py": """\
import os
from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings.local")
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "config/settings/production.py": """\
import dj_database_url

SECRET_KEY = "of a test"
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "django_celery_beat", "shop"]
DATABASES = {"default": dj_database_url.config()}
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = "redis://redis"
""",
    "config/settings/local.py": "import tabulate\nfrom .production import *\n\nDEBUG = True\n",
    "shop/__init__.py": "",
    "shop/tasks.py": """\
from celery import shared_task
from django.contrib.auth.models import User

@shared_task
def count_users():
    return User.objects.count()
""",
    "shop/urls.py": """\
from django.http import HttpResponse
from django.urls import path
from shop.tasks import count_users

urlpatterns = [path("users", lambda request: HttpResponse(f"{count_users.delay().get()} users"))]
""",
}
#: The files around `CODE`. The first shape is the guide's example.
SHAPES = {
    "a Compose file for each environment": {  # as cookiecutter-django
        "pyproject.toml": f"[project]\nname = 'shop'\nversion = '1'\ndependencies = {DJANGO}\n"
        "[dependency-groups]\ndev = ['tabulate']\n",
        ".envs/.local": DATABASE,
        ".envs/.production": f"{DATABASE}\nDJANGO_SETTINGS_MODULE=config.settings.production",
        "docker/local/Dockerfile": f"{PYTHON}RUN uv sync\nCOPY docker/start /start",
        "docker/production/Dockerfile": f"{PYTHON}RUN uv sync --no-dev\nCOPY docker/start /start",
        "docker/start": "exec celery -A config.celery_app worker -l INFO",
        **{
            f"docker-compose.{name}.yml": f"""\
services:
  db: {{image: postgres}}
  web: &web
    build: {{context: ., dockerfile: docker/{name}/Dockerfile}}
    env_file: .envs/.{name}
    volumes: {[".:/app"] if name == "local" else []}
    command: python manage.py runserver
  worker: {{<<: *web, command: /start}}
"""
            for name in ("local", "production")
        },
    },
    "a Procfile and requirements files": {  # as Django-Styleguide-Example
        "requirements.txt": "-r requirements/base.txt",
        "requirements/base.txt": "\n".join(DJANGO),
        "requirements/local.txt": "-r base.txt\ntabulate",
        "Dockerfile": f"{PYTHON}ADD requirements/ requirements/\nRUN pip install -r requirements/local.txt",
        "Procfile": "release: python manage.py migrate\njobs: celery -A config.celery_app worker",
        "docker-compose.yml": f"""\
services:
  db: {{image: postgres}}
  worker: {{build: ., command: celery -A config.celery_app worker, environment: ["{DATABASE}"]}}
""",
    },
}
#: Projects in a subfolder that have a build system. Each has the task `COUNT`, and a command for `exec`.
COUNT = "shop.tasks.count_users"
PACKAGES = {
    "Alembic beside the package": (  # as open-wearables
        {
            "compose.yaml": f"""\
services:
  web: {{build: backend, command: sh -c 'alembic upgrade head && uvicorn shop.web:web'}}
  jobs: {{build: backend, command: celery -A shop.tasks worker, environment: ["{DATABASE}"]}}
""",
            "backend/Dockerfile": PYTHON,
            "backend/pyproject.toml": """\
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
[project]
name = "shop"
version = "1"
dependencies = ["celery", "alembic", "psycopg"]
[tool.uv.build-backend]
module-root = ""
""",
            "backend/alembic.ini": "[alembic]\nscript_location = migrations\nprepend_sys_path = .",
            "backend/migrations/env.py": """\
from alembic import context
from shop.tasks import engine

with engine.begin() as connection:
    context.configure(connection=connection)
    context.run_migrations()
""",
            "backend/migrations/versions/users.py": """\
from alembic import op

revision, down_revision = "users", None
def upgrade():
    op.execute("CREATE TABLE users (name text)")
""",
            "backend/queries/count.sql": "SELECT count(*) FROM users",  # as Django-CRM's templates
            "backend/shop/__init__.py": "",
            "backend/shop/tasks.py": """\
import os, pathlib, sqlalchemy
from celery import Celery

app = Celery("shop", broker="redis://redis")
engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("postgres:", "postgresql+psycopg:"))
@app.task
def count_users():
    with engine.connect() as connection:
        query = pathlib.Path(__file__).parents[1] / "queries/count.sql"
        return connection.exec_driver_sql(query.read_text()).scalar()
""",
        },
        ("alembic current", "users (head)"),
    ),
    "Django in a package of another name": (  # as doccano, with settings that git ignores, as Taiga
        {f"backend/{name}": text for name, text in CODE.items()}
        | {
            ".gitignore": "__pycache__\nlocal.py\n",
            "backend/config/settings/local.py": "from .production import *",
            "backend/__init__.py": "",
            "backend/pyproject.toml": f"""\
[build-system]
requires = ["poetry-core"]
build-backend = "poetry.core.masonry.api"
[project]
name = "shop"
version = "1"
dependencies = {DJANGO}
[tool.poetry]
packages = [{{include = "backend", from = ".."}}]
""",
            "docs/requirements.txt": "mkdocs",
            "docker/compose.yml": "services: {jobs: {image: shop, entrypoint: [/opt/bin/jobs.sh]}}",
            "docker/Dockerfile.prod": f"{PYTHON}COPY tools/ /opt/bin/",
            "tools/jobs.sh": "celery --app=config worker -c 1",
        },
        ("python manage.py showmigrations auth", "[X] 0001_initial"),
    ),
}


def shell(project: Path, commands: str) -> str:
    done = subprocess.run(
        ["bash", "-ec", commands],
        cwd=project,
        env=userproject.USER,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=MAKE_TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, f"{commands}\n{done.stdout}"
    return done.stdout


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The folder that each shape replaces in turn, so that all of them share the servers in `.cluster/`."""
    folder = tmp_path_factory.mktemp("shop")
    yield folder
    kill_all(folder / ".cluster/local")  # an orderly stop takes 10 s, and other tests cover it
    shutil.rmtree(folder)


def set_database(project: Path, url: str) -> None:
    """Do the guide's only step by hand."""
    secrets = project / "deploy/clusters/local/secrets.yml"
    if not secrets.exists():
        with (secrets.parent / "group_vars/all.yml").open("a") as settings:
            settings.write(re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL)[0])
    secrets.touch(0o600)
    secrets.write_text(f"DATABASE_URL: {url}")


def request(project: Path, command: str) -> str:
    """Start the web server with ``command``, and return the answer of the view that sends a task."""
    (port,) = free_ports(1)

    def answer() -> str:
        with (
            suppress(OSError),
            urllib.request.urlopen(f"http://127.0.0.1:{port}/users", timeout=WAIT_TIMEOUT) as page,
        ):
            return str(page.read().decode())
        return ""

    with subprocess.Popen([*command.split(), str(port)], cwd=project, env=userproject.USER) as server:
        try:
            return str(eventually(answer, what="the web server answers", needs=[server], every=0.5))
        finally:
            with suppress(psutil.NoSuchProcess):
                for process in psutil.Process(server.pid).children(recursive=True):
                    process.kill()
            server.kill()


def move_in(project: Path, database: Postgres, files: dict[str, str], name: str) -> str:
    """Replace the project with ``files``. Return the URL of its new database ``name``."""
    for path in set(project.iterdir()) - {project / ".cluster"}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    write(project, **files)
    shell(project, "git init && git add . ':!.cluster'")
    with psycopg.connect(database.url, autocommit=True) as connection:  # empty, so only the hook can fill it
        connection.execute(f"CREATE DATABASE {name}")
    return database.url.removesuffix("postgres") + name


def assert_no_edit(project: Path) -> None:
    changed = set(shell(project, "git diff --name-only && git ls-files --others --exclude-standard").split())
    assert {name for name in changed if not name.startswith("deploy/")} <= {".gitignore", ".dockerignore"}


@pytest.mark.gate
def test_init_prints_what_the_guide_shows(tmp_path: Path) -> None:
    write(tmp_path, **CODE | next(iter(SHAPES.values())))
    _install, (commands, expected), *_ = checkout.BLOCKS.findall(GUIDE)
    output = shell(tmp_path, f"git init && git add . && {commands}")
    assert [line for line in expected.splitlines() if not re.search(checkout.shown(line), output)] == [], (
        output
    )


@pytest.mark.parametrize("shape", SHAPES)
def test_the_web_process_sends_a_task_without_an_edit(project: Path, database: Postgres, shape: str) -> None:
    number = list(SHAPES).index(shape)
    url = move_in(project, database, CODE | SHAPES[shape], f"shape{number}")

    _install, *steps, (web, _) = checkout.BLOCKS.findall(GUIDE)
    assert [commands.split()[1] for commands, _ in steps] == ["init", "check", "up"]
    for commands, expected in steps:
        # Throwaway servers are slow, and `up` starts the same code.
        output = shell(project, commands.replace("check", "check --static") if number else commands)
        for line in expected.splitlines() if number == 0 else ():
            assert re.search(checkout.shown(line), output), f"after {commands}no line {line!r} in:\n{output}"
        if "init" in commands:
            checkout.set_port_base(project, PORT_BASE + 1000)
            set_database(project, url)

    assert request(project, web) == "0 users"
    assert_no_edit(project)


@pytest.mark.parametrize("shape", PACKAGES)
def test_an_installable_project_is_migrated_and_runs_a_task(
    project: Path, database: Postgres, shape: str
) -> None:
    files, (command, expected) = PACKAGES[shape]
    url = move_in(project, database, files, f"package{list(PACKAGES).index(shape)}")
    shell(project, "clusterkit init")
    checkout.set_port_base(project, PORT_BASE + 1000)
    set_database(project, url)
    if ".gitignore" in files:
        with (project / "deploy/clusters/shared.yml").open("a") as settings:
            settings.write("include_ignored: [config/settings/local.py]\n")
    shell(project, "clusterkit up")

    assert shell(project, f"clusterkit submit {COUNT}").splitlines()[-1] == "0"
    assert expected in shell(project, f"clusterkit exec -- {command}")
    assert_no_edit(project)
