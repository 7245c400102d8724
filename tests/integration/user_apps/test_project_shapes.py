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
    "Poetry without a package": {
        "pyproject.toml": """\
[tool.poetry]
package-mode = false
[tool.poetry.dependencies]
python = "^3.11"
celery = "*"
django = "^5.2"
django-celery-beat = "*"
dj-database-url = "*"
psycopg = "*"
[tool.poetry.group.dev.dependencies]
tabulate = "*"
""",
        "Dockerfile": f"{PYTHON}RUN pip install poetry && poetry install\nCMD celery -A config worker",
        "compose.yaml": f"services: {{jobs: {{build: ., environment: ['{DATABASE}']}}}}",
    },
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


@pytest.mark.gate
@pytest.mark.parametrize("shape", SHAPES)
def test_the_web_process_sends_a_task_without_an_edit(project: Path, database: Postgres, shape: str) -> None:
    for path in set(project.iterdir()) - {project / ".cluster"}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    write(project, **CODE | SHAPES[shape])
    shell(project, "git init && git add . ':!.cluster'")
    number = list(SHAPES).index(shape)
    with psycopg.connect(database.url, autocommit=True) as connection:  # empty, so only the hook can fill it
        connection.execute(f"CREATE DATABASE shape{number}")

    _install, *steps, (web, _) = checkout.BLOCKS.findall(GUIDE)
    assert [commands.split()[1] for commands, _ in steps] == ["init", "check", "up"]
    for commands, expected in steps:
        # Throwaway servers are slow, and `up` starts the same code.
        output = shell(project, commands.replace("check", "check --static") if number else commands)
        for line in expected.splitlines() if number == 0 else ():
            assert re.search(checkout.shown(line), output), f"after {commands}no line {line!r} in:\n{output}"
        if "init" in commands:
            checkout.set_port_base(project, PORT_BASE + 1000)
            set_database(project, f"{database.url.removesuffix('postgres')}shape{number}")

    assert request(project, web) == "0 users"
    changed = set(shell(project, "git diff --name-only && git ls-files --others --exclude-standard").split())
    assert {name for name in changed if not name.startswith("deploy/")} <= {".gitignore", ".dockerignore"}
