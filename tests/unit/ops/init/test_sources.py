"""Which files `init` follows for each cluster, and the hook and dependencies that it writes."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from clusterkit.entry.main import app
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.init import scaffold
from clusterkit.ops.init.sources import Named
from clusterkit.ops.inventory import loader
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime.errors import BadInputError
from tests.unit.ops.build.test_app_wheel import git, write
from tests.unit.ops.init.test_detect import APP

pytestmark = pytest.mark.component
DEVELOPMENT = "command: celery -A shop worker -P solo, environment: {DEBUG: 1, SITE: for-developers}"
PRODUCTION = "command: celery -A shop worker -c 8, environment: {MODE: live}"
MANAGE = 'import django\nos.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.local")'
POSTGRES = 'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql"}}'
MIGRATE = "python manage.py migrate --noinput"
ALEMBIC = "web: alembic upgrade head && uvicorn shop:web\njobs: celery -A shop worker"
GROUPS = '[project]\ndependencies = ["celery"]\n[dependency-groups]\ndev = ["a"]\njobs = ["b"]\n'


def compose(keys: str, image: str = "image: shop, ") -> str:
    return f"services: {{jobs: {{{image}{keys}}}}}"


def init(root: Path, files: dict[str, str], *options: str) -> dict[str, Any]:
    write(root, **{"shop.py": APP, **files})
    git(root, "init")
    result = CliRunner().invoke(app, ["init", str(root), "--json", *options], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def worker(root: Path, name: str) -> tuple[str, object, object]:
    """Return the pool, the concurrency and the variables of the only node of the cluster ``name``."""
    cluster = loader.load(name, root)
    (node,) = cluster.worker_nodes
    return node.pool, node.concurrency, app_environment.load(cluster).of(f"worker-{node.name}")


@pytest.mark.parametrize(
    "files",
    [
        {"compose.yml": compose(DEVELOPMENT), "compose.prod.yml": compose(PRODUCTION)},
        {"compose.yml": compose(DEVELOPMENT), "compose.prod.yml": compose(PRODUCTION, image="")},
        {
            "docker-compose.local.yml": compose(DEVELOPMENT),
            "docker-compose.production.yml": compose(PRODUCTION),
        },
        {"compose.yml": compose(DEVELOPMENT), "ops/prod/compose.yml": compose(PRODUCTION)},
        {"compose.yml": compose(DEVELOPMENT), "Procfile": "jobs: MODE=live celery -A shop worker -c 8"},
    ],
    ids=["two files", "an overlay", "cookiecutter", "a folder", "a Procfile"],
)
def test_each_cluster_follows_its_own_file(tmp_path: Path, files: dict[str, str]) -> None:
    init(tmp_path, files)
    for name in ("local", "compose"):
        assert worker(tmp_path, name)[::2] == ("solo", {"DEBUG": "1", "SITE": "for-developers"})
    assert worker(tmp_path, "production") == ("prefork", 8, {"MODE": "live"})


@pytest.mark.parametrize("name", ["compose.override.yml", "compose.dev.yml"])
def test_production_gets_the_nodes_without_the_development_overlay(tmp_path: Path, name: str) -> None:
    init(tmp_path, {"compose.yml": compose(PRODUCTION), name: compose(DEVELOPMENT, image="")})
    assert worker(tmp_path, "local")[::2] == (
        "solo",
        {"DEBUG": "1", "SITE": "for-developers", "MODE": "live"},
    )
    assert worker(tmp_path, "production") == ("prefork", 8, {})


@pytest.mark.parametrize("overlay", [{}, {"compose.prod.yml": compose("restart: always", image="")}])
def test_production_says_what_it_does_not_inherit(tmp_path: Path, overlay: dict[str, str]) -> None:
    omitted = init(tmp_path, {"compose.yml": compose(DEVELOPMENT), **overlay})["omitted"]
    assert worker(tmp_path, "production")[::2] == ("prefork", {})
    assert "production: compose.yml:1: --pool solo, which may be meant for development" in omitted
    assert any(line.startswith("production: compose.yml: DEBUG, SITE, which") for line in omitted)


@pytest.mark.parametrize("overlay", [{}, {"compose.prod.yml": compose("restart: always", image="")}])
def test_production_is_refused_without_its_own_secrets(tmp_path: Path, overlay: dict[str, str]) -> None:
    keys = "command: celery -A shop worker, env_file: .env, environment: {SECRET_KEY: dev, DEBUG: 1}"
    dotenv = "DATABASE_URL=postgres://a:b@db/c\nCELERY_BROKER_URL=amqp://a:b@mq\nSENTRY_DSN=\nUSE_AUTH=no"
    init(tmp_path, {"compose.yml": compose(keys), ".env": dotenv, **overlay})
    assert set(loader.load("production", tmp_path).secrets) == {"SECRET_KEY", "DATABASE_URL"}
    with pytest.raises(PreflightError, match="SECRET_KEY"):
        worker(tmp_path, "production")
    assert "USE_AUTH, DEBUG" in (tmp_path / "deploy/clusters/production/group_vars/all.yml").read_text()


def test_production_takes_nothing_from_this_machines_dotenv(tmp_path: Path) -> None:
    keys = (
        "command: celery -A shop worker -P $POOL -c $SIZE, env_file: [.env, .env.prod], environment: [TOKEN]"
    )
    files = {
        "compose.prod.yml": compose(keys),
        ".env": "TOKEN=mine\nPOOL=solo\nSIZE=1\nDEBUG=1",
        ".env.prod": "A=b",
    }
    init(tmp_path, files)
    with pytest.raises(PreflightError, match="TOKEN"):
        worker(tmp_path, "production")
    (secrets := tmp_path / "deploy/clusters/production/secrets.yml").touch(0o600)
    secrets.write_text("TOKEN: real")
    assert worker(tmp_path, "production") == ("prefork", "auto", {"A": "b", "TOKEN": "real"})


@pytest.mark.parametrize(
    ("name", "keys"),
    [("compose.prod.yml", ""), ("compose.staging.yml", ""), ("compose.yml", "env_file: .env.prod")],
)
def test_a_local_cluster_does_not_get_a_deployments_database(tmp_path: Path, name: str, keys: str) -> None:
    omitted = init(tmp_path, {name: compose(f"{PRODUCTION}, {keys}"), ".env.prod": "DATABASE=real"})[
        "omitted"
    ]
    assert worker(tmp_path, "local") == ("prefork", 8, {})
    assert "the variables of `jobs` for `local`" in omitted[0]


def test_from_merges_the_files_that_it_names(tmp_path: Path) -> None:
    files = {
        "compose.yml": compose(DEVELOPMENT),
        "base.yml": compose("command: celery -A shop worker -c 2, environment: {A: x, B: x}"),
        "more.yml": compose("environment: {B: y}", image=""),
    }
    init(tmp_path, files, f"--from={tmp_path}/base.yml", f"--from={tmp_path}/more.yml")
    assert worker(tmp_path, "local") == ("prefork", 2, {"A": "x", "B": "y"})
    assert worker(tmp_path, "production") == ("prefork", 2, {})


@pytest.mark.parametrize("names", [["stack.yml"], ["compose.yml", "stack.yml"]])
def test_the_user_can_name_productions_files(tmp_path: Path, names: list[str]) -> None:
    files = {
        "compose.yml": compose(DEVELOPMENT),
        "stack.yml": compose(PRODUCTION),
        "Procfile": "a: celery worker",
    }
    init(tmp_path, files, *(f"--production={tmp_path / name}" for name in names))
    assert worker(tmp_path, "local")[::2] == ("solo", {"DEBUG": "1", "SITE": "for-developers"})
    assert worker(tmp_path, "production") == ("prefork", 8, {"MODE": "live"})


@pytest.mark.parametrize(("option", "cluster"), [("--from", "local"), ("--production", "production")])
def test_a_file_with_a_neutral_name_gives_its_values_to_one_side(
    tmp_path: Path, option: str, cluster: str
) -> None:
    omitted = init(tmp_path, {"stack.yml": compose(PRODUCTION)}, f"{option}={tmp_path}/stack.yml")["omitted"]
    assert [name for name in ("local", "production") if worker(tmp_path, name)[2]] == [cluster]
    assert any("pass it to --production" in line for line in omitted) == (option == "--from")


def test_without_a_worker_command_the_workers_follow_the_python_service(tmp_path: Path) -> None:
    services = """services:
      db: {image: postgres, environment: {POSTGRES_PASSWORD: root}}
      docs: {image: 'python:3.13', environment: {THEME: dark}}
      api: {build: ., env_file: .env, environment: {DB_HOST: db}}"""
    files = {
        "compose.yml": services,
        "Dockerfile": "FROM python:3.12\nRUN pip install .",
        ".env": "API_KEY=mine",
    }
    report = init(tmp_path, files)
    assert worker(tmp_path, "local")[2] == {"API_KEY": "mine", "DB_HOST": "db"}
    assert list(loader.load("production", tmp_path).secrets) == ["API_KEY"]
    assert "follow the service `api`" in report["taken"][0]
    assert "DB_HOST names the host db" in report["warnings"][0]


def test_without_a_worker_command_a_service_named_worker_is_preferred(tmp_path: Path) -> None:
    services = """services:
      gateway: {build: ., environment: {ROLE: proxy}}
      mail-worker: {build: ., command: python -m jobs, environment: {ROLE: mail}}"""
    init(tmp_path, {"compose.yml": services, "Dockerfile": "FROM python:3.12\nRUN pip install ."})
    assert worker(tmp_path, "local")[2] == {"ROLE": "mail"}


def test_names_a_dotenv_that_no_service_reads(tmp_path: Path) -> None:
    assert init(tmp_path, {".env": "A=b"})["omitted"][0].startswith(".env: its variables")


def test_from_refuses_a_file_without_a_worker(tmp_path: Path) -> None:
    write(tmp_path, **{"shop.py": APP, "web.yml": compose("command: gunicorn shop")})
    with pytest.raises(BadInputError, match=r"web\.yml: found no `celery worker`"):
        scaffold.init(tmp_path, named=Named([tmp_path / "web.yml"]))
    assert not (tmp_path / "deploy").exists()


def test_equal_worker_nodes_are_written_once(tmp_path: Path) -> None:
    init(tmp_path, {"compose.yml": compose(PRODUCTION), "Procfile": "worker: celery -A shop worker -c 8"})
    files = [file.name for file in tmp_path.glob("deploy/**/*.yml") if "worker_nodes" in file.read_text()]
    assert files == ["shared.yml"]
    assert [producer.name for producer in loader.load("production", tmp_path).producers] == ["web"]


@pytest.mark.parametrize(
    ("files", "hooks"),
    [
        ({"manage.py": MANAGE, "settings.py": POSTGRES}, [MIGRATE]),
        ({"src/manage.py": MANAGE, "settings.py": POSTGRES}, ["python src/manage.py migrate --noinput"]),
        ({"manage.py": MANAGE, "settings.py": POSTGRES.replace("postgresql", "sqlite3")}, []),
        ({"manage.py": MANAGE, "a.py": "DATABASES = {0: dj_database_url.config()}"}, [MIGRATE]),
        ({"manage.py": "import flask_script", "settings.py": POSTGRES}, []),
        ({"Procfile": "release: alembic upgrade head && ./seed"}, ["alembic upgrade head && ./seed"]),
        ({"Procfile": "release: ./seed", "setup.py": ""}, ["./seed"]),
        ({"src/manage.py": MANAGE, "a.py": POSTGRES, "setup.py": ""}, [MIGRATE.replace(" m", " src/m", 1)]),
        ({"Procfile": ALEMBIC, "alembic.ini": "[alembic]"}, ["alembic upgrade head"]),
        ({"Procfile": ALEMBIC, "alembic.ini": "sqlalchemy.url = sqlite:///shop.db"}, []),
        ({"Procfile": ALEMBIC}, []),
    ],
)
def test_writes_the_migration_hook(tmp_path: Path, files: dict[str, str], hooks: list[str]) -> None:
    init(tmp_path, files)
    assert list(loader.load("production", tmp_path).hooks.before_release) == hooks


@pytest.mark.parametrize(
    ("files", "advice"),
    [
        ({"alembic.ini": "[alembic]"}, "alembic.ini: `alembic upgrade head`"),
        ({"manage.py": MANAGE, "a.py": "DATABASES = parse(os.getenv('DB'))"}, f"manage.py: `{MIGRATE}`"),
    ],
)
def test_names_the_migration_that_got_no_hook(tmp_path: Path, files: dict[str, str], advice: str) -> None:
    omitted = [line for line in init(tmp_path, files)["omitted"] if not line.startswith("production:")]
    assert omitted == [f"{advice}; run it yourself, or in `hooks`"]


@pytest.mark.parametrize("others", [{}, {"Dockerfile": "COPY tools /opt/bin"}])
def test_reads_the_script_of_a_published_image_from_its_only_dockerfile(
    tmp_path: Path, others: dict[str, str]
) -> None:
    files = {
        "compose.yml": compose("entrypoint: [/opt/bin/jobs.sh]"),
        "docker/Dockerfile.jobs": "FROM python:3.12\nCOPY tools/ /opt/bin/",
        "docker/Dockerfile.web": "FROM nginx\nCOPY . /srv",
        "tools/jobs.sh": "celery -A shop worker -c 7",
    }
    init(tmp_path, files | others)
    assert (worker(tmp_path, "local")[1] == 7) == (not others)


def test_production_needs_no_secret_of_flower(tmp_path: Path) -> None:
    flower = "flower: {image: shop, command: celery -A shop flower, environment: [FLOWER_BASIC_AUTH=$LOGIN]}"
    init(tmp_path, {"compose.prod.yml": f"{compose(PRODUCTION)[:-1]}, {flower}}}"})
    assert worker(tmp_path, "production") == ("prefork", 8, {"MODE": "live"})


def test_shortens_a_long_list_of_omitted_variables(tmp_path: Path) -> None:
    variables = json.dumps({f"SETTING_{number}": "a" for number in range(50)})
    report = init(
        tmp_path, {"compose.yml": compose(f"command: celery -A shop worker, environment: {variables}")}
    )
    assert "SETTING_5 and 44 more" in report["omitted"][-1]
    assert "SETTING_49" in (tmp_path / "deploy/clusters/production/group_vars/all.yml").read_text()


def test_production_gets_djangos_settings_for_production(tmp_path: Path) -> None:
    init(tmp_path, {"manage.py": MANAGE, "config/production.py": ""})
    assert worker(tmp_path, "production")[2] == {"DJANGO_SETTINGS_MODULE": "config.production"}
    assert worker(tmp_path, "local")[2] == {}


def test_production_is_refused_while_django_would_use_its_development_settings(tmp_path: Path) -> None:
    init(tmp_path, {"manage.py": MANAGE})
    with pytest.raises(PreflightError, match="DJANGO_SETTINGS_MODULE"):
        worker(tmp_path, "production")


@pytest.mark.parametrize(
    ("steps", "local", "production"),
    [
        ("RUN --mount=type=cache,target=/cache uv sync --locked", "dev", ""),
        ("RUN uv sync --no-dev --group jobs\nFROM python\nCOPY --from=build /app /app", "jobs", "jobs"),
        ("RUN uv sync --all-groups", "dev jobs", "jobs"),
        ("RUN pip install poetry && poetry install --no-root --without=dev", "jobs", "jobs"),
        ("RUN poetry install --only main", "", ""),
        ("RUN if [ -n x ]; then uv sync; fi", "", ""),
        ("ARG KIND=local\nCOPY lists .\nRUN pip install -r ${KIND}.txt", "lists/local.txt", ""),
        ("COPY . .\nRUN python -m pip install -r lists/base.txt", "lists/base.txt", "lists/base.txt"),
    ],
)
def test_installs_what_the_image_installs(tmp_path: Path, steps: str, local: str, production: str) -> None:
    files = {"pyproject.toml": GROUPS, "lists/base.txt": "celery", "lists/local.txt": "-r base.txt"}
    files["compose.yml"] = compose(PRODUCTION, image="build: ., ")
    init(tmp_path, files | {"Dockerfile": f"FROM python AS build\n{steps}"})
    for name, expected in (("local", local), ("production", production)):
        cluster = loader.load(name, tmp_path)
        assert [*cluster.dependency_groups, *cluster.dependency_files] == expected.split()


@pytest.mark.parametrize(
    ("folders", "advice"), [(["store"], '["store", "store.*"]'), (["store", "config"], "")]
)
def test_setuptools_advice_names_the_package_that_was_found_before(
    tmp_path: Path, folders: list[str], advice: str
) -> None:
    files = {f"{folder}/__init__.py": "" for folder in folders} | {"pyproject.toml": GROUPS}
    warnings = init(tmp_path, files)["warnings"]
    assert [warning.partition("include = ")[2] for warning in warnings] == ([advice] if advice else [])
    assert (tmp_path / "pyproject.toml").read_text() == GROUPS


@pytest.mark.parametrize("pattern", ["[Ll]ocal", "deploy/", "*.pyc"])
def test_warns_if_git_ignores_a_new_inventory(tmp_path: Path, pattern: str) -> None:
    files = {".gitignore": pattern, "compose.yml": compose(PRODUCTION.replace("MODE", "API_TOKEN"))}
    warnings = [text for text in init(tmp_path, files)["warnings"] if text.startswith("git ignores")]
    assert (tmp_path / "deploy/clusters/local/secrets.yml").exists()
    assert len(warnings) == (pattern != "*.pyc")
    with (tmp_path / ".gitignore").open("a") as file:
        file.writelines(f"{line.strip()}\n" for text in warnings for line in text.splitlines()[1:])
    git(tmp_path, "add", ".")
    tracked = subprocess.check_output(["git", "ls-files", "deploy/clusters/local"], cwd=tmp_path, text=True)
    assert [Path(name).name for name in tracked.split()] == ["all.yml", "hosts.yml"]


@pytest.mark.parametrize(
    ("command", "local", "production"),
    [
        ("uv sync --all-extras", "[dev,pdf,s3]", "[pdf,s3]"),
        ("uv sync --all-extras --no-extra s3", "[dev,pdf]", "[pdf]"),
        ("poetry install --extras 'pdf s3'", "[pdf,s3]", "[pdf,s3]"),
        ("pip install -e '.[dev]'", "[dev]", ""),
        ("uv sync --package other --extra theirs", "", ""),
    ],
)
def test_takes_the_extras_of_the_image(tmp_path: Path, command: str, local: str, production: str) -> None:
    project = '[project]\ndependencies = ["celery"]\noptional-dependencies = {dev = [], pdf = [], s3 = []}'
    files = {"pyproject.toml": project, "Dockerfile": f"FROM python:3.13\nRUN {command}"}
    init(tmp_path, files | {"compose.yml": compose(DEVELOPMENT, "build: ., ")})
    apps = [loader.load(name, tmp_path).app for name in ("local", "production")]
    assert [(each.location, each.extras) for each in apps] == [
        (str(tmp_path), local),
        (str(tmp_path), production),
    ]


def test_does_not_ask_for_the_groups_that_it_has_written(tmp_path: Path) -> None:
    files = {
        "pyproject.toml": '[dependency-groups]\nmain = ["celery"]',
        "Dockerfile": "FROM python:3.13\nRUN pip install --group main",
        "compose.yml": compose(DEVELOPMENT, "build: ., "),
    }
    assert init(tmp_path, files)["warnings"] == []
    assert loader.load("local", tmp_path).dependency_groups == ("main",)
