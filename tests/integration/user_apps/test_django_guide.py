"""Follows docs/howto/django.md, with the local cluster in place of `production`."""

import re
import shlex
import subprocess
import sys

import httpx
import pytest
import yaml

from tests.support.clusters.storeproject import ProjectCluster
from tests.support.commands import checkout
from tests.support.harness import BIN, ENVIRONMENT, PORT_BASE, ROOT, WAIT_TIMEOUT, eventually, kill_all
from tests.support.servers import sentry
from tests.support.servers.ports import free_ports

pytestmark = [pytest.mark.long, pytest.mark.alone]
PAGE = (ROOT / "docs/howto/django.md").read_text(encoding="utf-8")
(INVENTORY,) = re.findall(r"^```yaml\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
ON_COMMIT, SENTRY, TASKS, _ = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
PACKAGES = "celery django dj-database-url django-tasks-celery gunicorn psycopg[binary] sentry-sdk"
FILES = {
    "requirements.txt": PACKAGES.replace(" ", "\n"),
    "manage.py": (ROOT / "tests/apps/store/manage.py").read_text().replace("store.", "shop."),
    "shop/__init__.py": "from .celery import app\n",
    "shop/celery.py": """\
import os
from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "shop/settings.py": f"""{SENTRY}{TASKS}
import dj_database_url

SECRET_KEY = os.environ["SECRET_KEY"]
DATABASES = {{"default": dj_database_url.config()}}
INSTALLED_APPS = ["orders"]
ROOT_URLCONF = "shop.urls"
ALLOWED_HOSTS = ["127.0.0.1"]
""",
    "shop/wsgi.py": "from django.core.wsgi import get_wsgi_application as get\n\napplication = get()\n",
    "shop/urls.py": f"""\
from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from orders.models import Order
from orders.tasks import greet, ship

def buy(request, product):
{re.sub(r"(?m)^(?=.)", "    ", ON_COMMIT)}
    return HttpResponse()

urlpatterns = [
    path("buy/<product>", buy),
    path("shipped", lambda request: HttpResponse(Order.objects.filter(shipped=True).count())),
    path("greet", lambda request: HttpResponse(greet.enqueue("Ann").id)),
]
""",
    "orders/__init__.py": "",
    "orders/models.py": """\
from django.db import models

class Order(models.Model):
    product = models.TextField()
    shipped = models.BooleanField(default=False)
""",
    "orders/tasks.py": """\
from celery import shared_task
from django.tasks import task
from orders.models import Order

@shared_task
def ship(number):
    orders = Order.objects.filter(pk=number)
    return orders.update(shipped={"tea": True}[orders.get().product])

@task
def greet(name):
    return f"Hello, {name}"
""",
}


def test_the_guide_leads_from_init_to_a_failed_task(database, tmp_path):
    root, (port,) = tmp_path / "shop", free_ports(1)
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    cluster, blocks = (
        ProjectCluster("local", root / "deploy/clusters/local"),
        iter(checkout.BLOCKS.findall(PAGE)),
    )
    secrets = {"SECRET_KEY": "of a test", "DATABASE_URL": database.url}
    variables = ENVIRONMENT | secrets | {"PATH": f"{root}/.venv/bin:{ENVIRONMENT['PATH']}"}

    def follow():
        command, expected = next(blocks)
        done = cluster.clusterkit(*shlex.split(command.replace("production", "local"))[1:])
        for line in expected.splitlines():
            assert re.search(checkout.shown(line), done.stdout + done.stderr), done.stdout + done.stderr

    def shell(line):
        subprocess.run(["bash", "-ec", line], cwd=root, env=variables, check=True)

    def get(path):
        url = f"http://127.0.0.1:{port}/{path}"
        with httpx.Client(transport=httpx.HTTPTransport(retries=8), timeout=WAIT_TIMEOUT) as web:
            return web.get(url).raise_for_status().text

    shell(f"git init -q && {BIN}/uv venv -q -p {sys.executable} && {BIN}/uv pip install -q -p .venv -r *.txt")
    shell("python manage.py makemigrations orders")
    follow()
    keys = yaml.safe_load(INVENTORY)
    del keys["client_networks"]  # a local cluster has no firewall
    cluster.settings(**keys, port_base=PORT_BASE + 1_000)
    with sentry.received() as (dsn, items):
        cluster.set_secrets(**secrets, SENTRY_DSN=dsn)
        server = None
        try:
            follow()
            follow()
            start = (
                next(blocks)[0].replace("/etc/clusterkit", str(tmp_path)).replace("gunicorn", "exec gunicorn")
            )
            options = {"GUNICORN_CMD_ARGS": f"--bind 127.0.0.1:{port} --no-control-socket"}
            server = subprocess.Popen(["bash", "-ec", start], cwd=root, env=variables | options)
            get("buy/tea")
            eventually(lambda: get("shipped") == "1", what="the order is shipped", cluster=cluster)
            assert cluster.producer().AsyncResult(get("greet")).get(WAIT_TIMEOUT) == "Hello, Ann"

            with (root / "orders/models.py").open("a") as models:
                models.write("    note = models.TextField(null=True)\n")
            shell("python manage.py makemigrations orders")
            follow()
            shell("python manage.py migrate --check")
            follow()
            get("buy/coffee")
            eventually(lambda: "KeyError" in str(items), what="Sentry has the error", cluster=cluster)
            eventually(lambda: cluster.waiting("celery.failed"), what="the failed task is kept")
            follow()
            assert next(blocks, None) is None
        finally:
            if server:
                server.terminate()
                server.wait()
            kill_all(cluster.home)
