"""Finding the Celery app, its queues and its Python version in common project layouts."""

from __future__ import annotations

from pathlib import Path

import pytest

from clusterkit.ops.init.detect import detect
from clusterkit.runtime.errors import BadInputError
from tests.support.harness import ROOT
from tests.unit.ops.build.test_app_wheel import write

APP = "from celery import Celery\napp = Celery()\n"
FACTORY = "def create():\n    made = Celery()\n    return made\n"
PICKLE = "CELERY_TASK_SERIALIZER = 'pickle'"
TASK = "from shop.core import app\n@app.task(bind=True)\ndef send(): ..."
LAYOUTS = {
    "tasks that the app does not list": ({"shop/core.py": APP, "shop/mail.py": TASK}, "shop.mail:app"),
    "tasks that rename the app": (
        {"shop/core.py": APP, "shop/mail.py": TASK.replace("import app", "import app as jobs")},
        "shop.mail:jobs",
    ),
    "manage.py inside the package": (
        {"shop/manage.py": "", "shop/celery.py": f"from shop.models import x\n{APP}"},
        "shop.celery:app",
    ),
    "listed tasks": (
        {"shop/core.py": "app = Celery(include=['shop.mail'])", "shop/mail.py": TASK},
        "shop.core:app",
    ),
    "imported tasks": (
        {"shop/core.py": f"{APP}from shop.mail import send", "shop/mail.py": TASK},
        "shop.core:app",
    ),
    "src": ({"src/shop/__init__.py": APP}, "shop:app"),
    "namespace package": ({"app/core/jobs.py": f"from app.core import x\n{APP}"}, "app.core.jobs:app"),
    "nested Django": (
        {"shop/manage.py": "", "shop/shop/celery.py": f"from shop import x\n{APP}"},
        "shop.celery:app",
    ),
    "factory": ({"a.py": FACTORY, "b.py": "celery: Celery = a.create()"}, "b:celery"),
    "subclass": ({"a.py": "class Own(celery.Celery): ...\nif x:\n    own = Own()"}, "a:own"),
    "Flask": ({"a.py": FACTORY, "b.py": "web = create_app()\njobs = web.extensions['celery']"}, "b:jobs"),
    "lazy import": ({"a.py": f"lazy import json\n{APP}"}, "a:app"),
    "nested docs": (
        {"shop/__init__.py": "", "shop/docs/jobs.py": APP, "docs/a.py": APP, "web/examples/b.py": APP},
        "shop.docs.jobs:app",
    ),
    "nested examples": ({"src/examples/__init__.py": APP, "examples/__init__.py": APP}, "examples:app"),
    "assigned twice": ({"a.py": "if x:\n    app = Celery()\nelse:\n    app = Celery('b')"}, "a:app"),
    "noise": (
        {"a.py": APP, "tests/b.py": APP, "env/pyvenv.cfg": "", "env/c.py": APP, "d.py": "celery ("},
        "a:app",
    ),
}
QUEUES = """
app.conf.task_default_queue = "main"
app.conf.update(task_queues=[Queue("videos")])
CELERY_TASK_ROUTES = {"shop.mail": {"queue": "mail"}}
unrelated = {"queue": "jobs"}, Queue("local"), channel.queue_declare(queue="events")

@app.task(queue="reports")
def report():
    report.apply_async(queue="urgent")
    report.apply_async(queue="mail")
    report.apply_async(queue=variable)
"""


@pytest.mark.parametrize(("files", "app"), LAYOUTS.values(), ids=LAYOUTS)
def test_finds_the_app(tmp_path: Path, files: dict[str, str], app: str) -> None:
    write(tmp_path, **files)
    assert detect(tmp_path).app == app


def test_lists_the_apps_of_a_monorepo_and_finds_the_project_of_the_chosen_one() -> None:
    apps = ROOT / "tests/apps"
    with pytest.raises(BadInputError, match=r"several.* prices.tasks:app .* media:app .* store.celery:app"):
        detect(apps)
    found = detect(apps, "media")
    assert (found.folder, found.queues) == (apps / "media", ("Media.videos", "mail"))


@pytest.mark.parametrize("named", [False, True])
@pytest.mark.parametrize(
    ("imports", "app", "folder"),
    [("config", "config.celery:app", "backend"), ("backend.config", "backend.config.celery:app", "")],
)
def test_a_project_may_have_an_init_file(
    tmp_path: Path, imports: str, app: str, folder: str, named: bool
) -> None:
    empty = ("backend/__init__.py", "backend/config/__init__.py", "backend/config/setup.py")
    files = dict.fromkeys((*empty, "backend/requirements.txt", "docs/requirements.txt"), "")
    write(tmp_path, **files, **{"backend/config/celery.py": f"from {imports} import x\n{APP}"})
    found = detect(tmp_path, app if named else "")
    assert (found.app, found.folder) == (app, tmp_path / folder)


def test_asks_which_of_two_apps_in_one_file_to_use(tmp_path: Path) -> None:
    write(tmp_path, **{"shop.py": f"{APP}other = Celery()"})
    with pytest.raises(BadInputError, match=r"several Celery apps: shop:app .* shop:other"):
        detect(tmp_path)


def test_names_several_task_modules_that_the_app_does_not_list(tmp_path: Path) -> None:
    write(tmp_path, **{"shop/core.py": APP, "shop/mail.py": TASK, "shop/sms.py": TASK})
    found = detect(tmp_path)
    assert found.app == "shop.core:app"
    assert found.lines("omitted")[0].startswith("the tasks in shop.mail, shop.sms")


@pytest.mark.parametrize(
    ("files", "serializers"),
    [
        ({"a.py": PICKLE}, ("pickle",)),
        ({"settings/test.py": PICKLE}, ()),
        ({"a.py": PICKLE, "b.py": PICKLE.replace("pickle", "json")}, ()),
        ({"a.py": PICKLE, "b.py": "CELERY_TASK_SERIALIZER = pickle"}, ()),
    ],
)
def test_enables_pickle_only_without_doubt(
    tmp_path: Path, files: dict[str, str], serializers: object
) -> None:
    write(tmp_path, **files, **{"shop.py": APP})
    assert detect(tmp_path).serializers == serializers


def test_separates_configured_queues_from_those_in_calls(tmp_path: Path) -> None:
    write(tmp_path, **{"shop.py": APP + QUEUES})
    found = detect(tmp_path)
    assert (found.queues, found.sent_to) == (("mail", "main", "reports", "videos"), ("urgent",))
    assert found.lines("taken") == ["the app's code: the worker node extra; queues urgent"]


@pytest.mark.parametrize(
    ("files", "python", "note"),
    [
        ({".python-version": "3.13.1", "runtime.txt": "python-3.12.0"}, "", "3.13, from .python-version"),
        ({".python-version": "3.10"}, "3.11", "3.10 from .python-version is not supported"),
        ({"Dockerfile": "FROM python:3.12-slim"}, "3.12", "3.12, from Dockerfile"),
        (
            {"Dockerfile.nginx": "FROM nginx", "Dockerfile.web": "FROM python:3.13.2"},
            "3.13",
            "Dockerfile.web",
        ),
        ({"Dockerfile": "ARG PYTHON_VERSION=3.15\nFROM python:$PYTHON_VERSION"}, "3.15", "from Dockerfile"),
        ({"Dockerfile-a": "FROM python:3.12", "Dockerfile-b": "FROM python:3.13"}, "", "different versions"),
        ({".venv/pyvenv.cfg": "home = /usr/bin\nversion_info = 3.13.2"}, "3.13", "3.13, from .venv"),
        ({"runtime.txt": "python-3.8.1"}, "3.11", "3.8 from runtime.txt is not supported"),
        ({"pyproject.toml": "[project]\nrequires-python = '>=3.12'"}, "", ">=3.12, from pyproject.toml"),
    ],
)
def test_finds_the_python_version(tmp_path: Path, files: dict[str, str], python: str, note: str) -> None:
    write(tmp_path, **files, **{"shop.py": APP})
    found = detect(tmp_path)
    assert found.python == python
    assert found.python_note.endswith(note)
