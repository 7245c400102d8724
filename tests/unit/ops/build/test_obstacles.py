"""What `check` reports before it builds the app, and together with a failed build."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from rich.console import Console

from clusterkit.ops.build import obstacles
from clusterkit.ops.common.errors import InventoryError, ReleaseError
from clusterkit.ops.config import app_report
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import check, prepare, up
from clusterkit.ops.state.credentials import secrets
from tests.support.harness import ROOT
from tests.unit.ops.build.test_app_wheel import write

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster

PROJECT = """
[project]
dependencies = ["celery", "django-environ", "pyyaml"]
optional-dependencies.pdf = ["reportlab"]
[dependency-groups]
dev = ["django-extensions", "pyyaml", "ipdb"]
"""
BASE = """\
import environ, yaml
import reportlab.lib
env = environ.Env(DEBUG=(bool, False))
SECRET_KEY = env("SECRET_KEY")
DATABASES = {"default": env.db("DATABASE_URL")}
SALT = env.str("SECRET_KEY")
"""
DJANGO = {
    "config/__init__.py": "from .celery import app",
    "config/celery.py": 'import os\nos.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.local")',
    "config/base.py": BASE,
    "config/local.py": 'from .base import *\nINSTALLED_APPS += ["django_extensions"]',
    "config/production.py": 'import os\nDSN = os.environ["SENTRY_DSN"]',
}


def project(root: Path, files: dict[str, str], **keys: Any) -> Cluster:
    hosts = "deploy/clusters/local/hosts.yml"
    settings = {"celery_app": "config", "service_backend": "supervisor", "app_source": "."} | keys
    inventory = {
        hosts: (ROOT / hosts).read_text(),
        "deploy/clusters/local/group_vars/all.yml": yaml.dump(settings),
    }
    write(root, **{"pyproject.toml": PROJECT} | inventory | files)
    return loader.load("local", root)


def found(cluster: Cluster) -> list[str]:
    return [line.strip() for message in obstacles.of(cluster) for line in message.splitlines()[1:]]


def test_lists_each_missing_variable_and_package_once_with_its_line(tmp_path: Path) -> None:
    assert sorted(found(project(tmp_path, DJANGO))) == [
        "config/base.py:2: reportlab, which is in the extra pdf of pyproject.toml",
        "config/base.py:4: SECRET_KEY",
        "config/base.py:5: DATABASE_URL",
        "config/local.py:2: django-extensions, which is in the dependency group dev",
    ]


def test_names_the_variables_that_only_the_shell_or_a_workspaces_dotenv_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("CACHE_URL", "QUEUE_URL", "UNREAD"):
        monkeypatch.setenv(name, "x")
    code = "import os\nif os.getenv('CACHE_URL'):\n    X = os.environ['QUEUE_URL'], os.environ['HOME']"
    files = {".git/HEAD": "", "uv.lock": "", ".env": "QUEUE_URL=y", "worker/config.py": code}
    cluster = project(tmp_path, files | {"worker/pyproject.toml": PROJECT}, app_source="./worker")
    messages = obstacles.of(cluster, app_report.dotenv_only(cluster))
    assert [message.split("\n  ")[1:] for message in messages] == [
        ["QUEUE_URL"],
        ["CACHE_URL: {variable: CACHE_URL}"],
    ]


def test_finds_nothing_once_the_inventory_has_them(tmp_path: Path) -> None:
    keys = {"app_source": ".[pdf]", "dependency_groups": ["dev"], "environment": {"SECRET_KEY": "x"}}
    assert found(project(tmp_path, DJANGO | {"dev.env": "DATABASE_URL=x"}, **keys, env_file="dev.env")) == []


def test_reads_only_the_settings_that_the_inventory_selects(tmp_path: Path) -> None:
    lines = found(project(tmp_path, DJANGO, environment={"DJANGO_SETTINGS_MODULE": "config.production"}))
    assert lines == ["config/production.py:2: SENTRY_DSN"]


@pytest.mark.parametrize(
    "code",
    [
        'import environ\nenv("KEY", default=""), env.int("SIZE", 1), env.get("KEY"), os.getenv("KEY")',
        'import environ\nenv = environ.Env(DEBUG=(bool, False))\nenv("DEBUG")',
        'def env(name): pass\nenv("KEY")',
        'os.environ["KEY"] = "1"\nos.environ["KEY"]',
        'os.environ.setdefault("KEY", "1")\nos.environ["KEY"]',
        'if LIVE:\n  import ipdb\n  os.environ["KEY"]',
        'KEY = LIVE and os.environ["KEY"]',
        'try:\n  import ipdb\n  os.environ["KEY"]\nexcept Exception:\n  pass',
        'def later():\n  import ipdb\n  os.environ["KEY"]',
        "lazy import ipdb",
        "import config\nfrom ... import other",
        "not Python at all",
    ],
)
def test_ignores_code_that_may_not_run_or_has_a_default(tmp_path: Path, code: str) -> None:
    assert found(project(tmp_path, {"config.py": code})) == []


def test_one_check_reports_variables_packages_secrets_and_the_build(tmp_path: Path) -> None:
    keys = {"secrets": {"SECRET_KEY": {"file": "secrets.yml"}}, "env_file": "dev.env", "app_source": "."}
    cluster = project(tmp_path, DJANGO | {"dev.env": "A=1"}, **keys, include_ignored=["missing"])
    (cache := ROOT / ".cluster/wheels").mkdir(parents=True, exist_ok=True)
    (tmp_path / ".cluster").mkdir(exist_ok=True)
    (tmp_path / ".cluster/wheels").symlink_to(cache)
    with pytest.raises(ReleaseError, match="include_ignored"):
        check.check(cluster, Console(file=(output := io.StringIO())))
    for text in ("base.py:5: DATABASE_URL", "django-extensions", "secrets.SECRET_KEY"):
        assert text in output.getvalue()
    assert "base.py:4" not in output.getvalue()


def test_a_high_port_base_is_refused_unless_the_cluster_is_deployed(tmp_path: Path) -> None:
    prepare.refuse_high_ports(project(tmp_path, DJANGO, port_base=32_000))
    cluster = project(tmp_path, DJANGO, port_base=32_001)
    for command in (check.check, up.Deployment):
        with pytest.raises(InventoryError, match=r"all.yml:3: port_base 32001 is above 32000"):
            command(cluster, Console())
    secrets.of(cluster)
    assert up.Deployment(cluster, Console()).cluster.ports == cluster.ports
