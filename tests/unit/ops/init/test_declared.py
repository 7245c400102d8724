"""What `init` takes from Compose files and Procfiles, and what `check` says will not carry over."""

from __future__ import annotations

import json
import os
import textwrap
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from clusterkit.entry.main import app
from clusterkit.ops.build import import_failure
from clusterkit.ops.build.declared.services import Project
from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import app_report
from clusterkit.ops.init import scaffold
from clusterkit.ops.init.detect import detect
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import check
from clusterkit.ops.remote import playbook
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.release import import_error
from tests.unit.ops.build.test_app_wheel import git, write
from tests.unit.ops.init.test_detect import APP

pytestmark = pytest.mark.component
COMPOSE = """\
x-app: &app
  build: {context: api, dockerfile: docker/Dockerfile, target: run}
  env_file: .env
  volumes: ["uploads:/srv/uploads"]
  environment:
    MAIL: no
    DATABASE_URL: postgres://shop:hidden-1@db/shop
    PARTNER: ${PARTNER_ID}
    CELERY_BROKER_URL: redis://redis:6379
    REGION: ${REGION}
services:
  db: {image: postgres, ports: [22:22]}
  redis: {image: redis}
  web: {<<: *app, command: gunicorn shop}
  jobs: {<<: *app, command: /start}
  mail:
    extends: jobs
    command: [celery, -A, shop.jobs, worker, -Q, mail, -P, gevent, -c, 50]
  clock: {<<: *app, command: "celery -A shop.jobs beat -S shop:Clock"}
"""
DOCKERFILE = """\
ARG VERSION=3.12
FROM python:${VERSION}-slim AS base
ENV PYTHONUNBUFFERED=1 \\
    MODE=live
FROM base AS run
COPY --chown=app docker/start.sh /start
FROM python:3.14 AS docs
"""
FILES = {
    "compose.yaml": COMPOSE,
    "compose.override.yaml": "services: {jobs: {environment: [MINE=hidden-2]}}",
    ".env": "PARTNER_ID=hidden-3\nSIZE=8",
    ".gitignore": ".env\ncompose.override.yaml",
    "api/requirements.txt": "celery",
    "api/shop.py": "jobs = build()\nCACHE = 'redis://redis:6379/1'",
    "api/docker/Dockerfile": DOCKERFILE,
    "api/docker/start.sh": 'export ACCOUNT="a/$PARTNER_ID"\n'
    "exec celery -A shop.jobs \\\n  worker --autoscale=$SIZE,2",
}


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    write(tmp_path, **FILES)
    git(tmp_path, "init")
    return tmp_path


@pytest.mark.parametrize("name", ["local", "compose"])
def test_the_inventory_follows_the_compose_project(shop: Path, name: str) -> None:
    scaffold.init(shop)
    cluster = loader.load(name, shop)
    assert (cluster.celery_app, cluster.app.location) == ("shop.jobs", str(shop / "api"))
    assert (cluster.python, cluster.beat_scheduler) == ("3.12", "shop:Clock")
    jobs, mail = cluster.worker_nodes
    assert (jobs.queues, getattr(jobs.concurrency, "max", jobs.concurrency)) == (("celery",), 8)
    assert (mail.queues, mail.pool, mail.concurrency) == (("mail",), "gevent", 50)
    assert app_environment.load(cluster).of("worker-jobs") == {
        "ACCOUNT": "a/hidden-3",
        "CELERY_BROKER_URL": "redis://redis:6379",
        "DATABASE_URL": "postgres://shop:hidden-1@db/shop",
        "MAIL": "no",
        "MINE": "hidden-2",
        "MODE": "live",
        "PARTNER": "hidden-3",
        "PARTNER_ID": "hidden-3",
        "SIZE": "8",
    }
    assert not loader.load("production", shop).environment
    assert not (shop / "deploy/clusters/production/secrets.yml").exists()


def test_names_each_source_and_neither_prints_nor_commits_a_secret(shop: Path) -> None:
    result = CliRunner().invoke(app, ["init", str(shop), "--json"])
    report = json.loads(result.stdout)
    assert "api/docker/start.sh:2: the worker node jobs; autoscale 8,2" in report["taken"]
    assert any(line.startswith("compose.yaml:5: REGION") for line in report["omitted"])
    assert "api/shop.py:2 names the host redis" in report["warnings"][0]
    assert "hidden" not in result.output
    assert run(["git", "grep", "--untracked", "-l", "hidden-[0-9]"], "", shop).split() == ["compose.yaml"]


def test_check_names_hosts_and_volumes_that_only_compose_has(shop: Path) -> None:
    def findings(name: str) -> dict[str, list[str]]:
        cluster = loader.load(name, shop)
        report = app_report.of(cluster, {"": check.left_in_compose(cluster, app_environment.load(cluster))})
        return {finding["id"]: list(finding["subjects"]) for finding in report.to_json()}

    scaffold.init(shop)
    assert findings("local")["compose-host"] == ["DATABASE_URL names the host db"]
    assert findings("local")["shared-volume"] == [
        "compose.yaml + compose.override.yaml: a worker shares uploads:/srv/uploads with web"
    ]
    secrets = shop / "deploy/clusters/local/secrets.yml"
    secrets.write_text(secrets.read_text().replace("@db/", "@127.0.0.1/"))
    assert "compose-host" not in findings("local")


@pytest.mark.parametrize(
    ("source", "is_shared"),
    [
        (".", False),
        ("${PWD}", False),
        ("./src", False),
        ("./src/shop/", False),
        ("./media", True),
        ("src", True),
    ],
)
def test_a_mount_of_the_code_is_no_shared_volume(tmp_path: Path, source: str, *, is_shared: bool) -> None:
    service = f"{{image: shop, volumes: ['{source}:/app:z'], command: %s}}"
    compose = f"services:\n  web: {service % 'gunicorn'}\n  jobs: {service % 'celery -A shop worker'}\n"
    write(tmp_path, **{"compose.yaml": compose, "src/shop/__init__.py": APP, "media/logo.png": ""})
    assert bool(list(Project(tmp_path).shared_volumes())) is is_shared


def test_a_new_clone_gets_its_secrets_again_and_no_image_gets_them(shop: Path) -> None:
    scaffold.init(shop)
    secrets = shop / "deploy/clusters/compose/secrets.yml"
    before = secrets.read_text()
    secrets.unlink()
    scaffold.init(shop)
    assert secrets.read_text() == before
    assert {".cluster/", "deploy/clusters/*/secrets.yml"} < set((shop / ".dockerignore").read_text().split())


def test_follows_an_include_and_an_anchor_that_overrides_a_key(tmp_path: Path) -> None:
    jobs = "x-a: &a {N: 1}\nx-b: &b {<<: *a, N: 2}\n"
    jobs += "services: {jobs: {environment: *b, command: celery -A shop worker -c $$N}}"
    write(tmp_path, **{"compose.yaml": "include: [jobs.yaml]", "jobs.yaml": jobs})
    assert detect(tmp_path).nodes() == [{"name": "jobs", "concurrency": 2}]


def test_tells_a_host_from_a_user_or_database_of_that_name(shop: Path) -> None:
    hosts = ["PGHOST=db", "CACHE=db:11211", "URL=x://db", '"HOST": "db",', 'env("DB_HOST", default="db")']
    others = ["DB_USER=db", "URL=x://db:secret@example.org/db", "URL=x://db.example.org", "BROKER=x://db"]
    assert list(filter(Project(shop).host_in, hosts + others)) == hosts


@pytest.mark.parametrize(
    ("command", "keys", "omitted"),
    [
        ("celery worker --app=shop -c4 # -c5", {"concurrency": 4}, ""),
        ("sh -c 'sleep 1; python -m celery -A shop worker -Psolo 2>&1 | tee -c log'", {"pool": "solo"}, ""),
        ("watchfiles celery.__main__.main --args '-A shop worker -c ${N:-3}'", {"concurrency": 3}, ""),
        ("celery -A shop worker -c $(nproc) --time-limit 9", {"time_limit": 9}, "--concurrency"),
        ("celery -A shop worker -P solo -c 2 --own=1", {"pool": "solo"}, "--concurrency, --own"),
        (
            "alembic upgrade head; celery -A shop worker",
            {},
            "`alembic upgrade head`; run it yourself, or in `hooks`",
        ),
        ("echo celery -A other worker && celery -A shop worker $MORE", {}, "options in a variable"),
    ],
)
def test_reads_a_procfile(tmp_path: Path, command: str, keys: dict[str, Any], omitted: str) -> None:
    write(tmp_path, Procfile=f"web: touch {tmp_path}/ran\njobs: {command}")
    found = detect(tmp_path)
    assert (found.app, found.nodes()) == ("shop", [{"name": "jobs", **keys}])
    assert found.declared.omitted == ([f"Procfile:2: {omitted}"] if omitted else [])
    assert not (tmp_path / "ran").exists()


def test_the_user_chooses_among_the_apps_of_several_workers(tmp_path: Path) -> None:
    write(tmp_path, Procfile="a: celery -A shop worker\nb: celery -A blog worker -Q posts")
    with pytest.raises(BadInputError, match=r"shop \(Procfile:1\), blog \(Procfile:2\)"):
        detect(tmp_path)
    nodes = detect(tmp_path, "blog").nodes()
    assert [(node["name"], node["queues"]) for node in nodes] == [("b", ["posts"]), ("extra", ["celery"])]


def test_a_script_with_a_branch_for_each_service_gives_one_node(tmp_path: Path) -> None:
    services = "".join(f"  {name}: {{command: ./run {name}}}\n" for name in ("web", "worker", "beat"))
    script = "case $1 in\n  worker) celery -A shop worker;;\n  beat) celery -A shop beat;;\nesac"
    write(tmp_path, **{"compose.yaml": f"services:\n{services}", "run": script})
    assert detect(tmp_path).nodes() == [{"name": "worker"}]


@pytest.mark.parametrize(
    "mistake", ["    command: a: b", "    environment: 3", "  web: text", "\tcommand: a"]
)
def test_warns_with_the_line_of_a_malformed_compose_file_and_goes_on(tmp_path: Path, mistake: str) -> None:
    compose = f"services:\n  jobs:\n    entrypoint: 'celery -A other worker'\n{mistake}\n"
    write(tmp_path, **{"compose.yaml": compose, "shop.py": APP, "requirements.txt": "celery"})
    result = CliRunner().invoke(app, ["init", str(tmp_path)])
    assert result.exit_code == 0
    assert "compose.yaml:4: " in result.stderr
    assert loader.load("local", tmp_path).celery_app == "shop:app"


def test_env_files_yield_to_later_ones_and_to_the_inventory(tmp_path: Path) -> None:
    first = "export A=1\nB=1\nC=1\nTOKEN='x${A}y'\nPYTHONPATH=/app"
    write(tmp_path, **{"shop.py": APP, ".env": first, "more.env": 'B="$A\n${NONE-2}"'})
    scaffold.init(tmp_path)
    with (tmp_path / "deploy/clusters/shared.yml").open("a") as shared:
        shared.write("env_file: [.env, more.env]\nenvironment: {C: own}")
    cluster = loader.load("production", tmp_path)
    assert "env_file: this cluster's hosts get the same values" in "".join(cluster.warnings)
    assert not loader.load("local", tmp_path).warnings
    environment = app_environment.load(cluster)
    assert environment.of("scheduler") == {"A": "1", "B": "1\n2", "C": "own", "TOKEN": "x${A}y"}
    assert set(playbook.app_secrets(cluster, {"cluster_app_environments": environment.to_ansible()})) == {
        "x${A}y"
    }
    assert not app_report.dotenv_only(cluster)

    (tmp_path / ".env").write_text("A=1\n\nTOKEN hidden")
    (tmp_path / "more.env").unlink()
    with pytest.raises(
        PreflightError, match=r"(?s)shared.yml:\d+: .*\.env:3: .*more.env cannot be"
    ) as refused:
        app_environment.load(cluster)
    assert "hidden" not in str(refused.value)
    (tmp_path / ".env").write_text("TOKEN=a$hidden")
    with pytest.raises(PreflightError, match="TOKEN refers to an unset variable"):
        app_environment.load(cluster)


def test_lists_what_the_app_wrote_into_its_release(tmp_path: Path) -> None:
    packages = tmp_path / "venv/lib/site-packages"
    write(packages, **{"shop/old.py": "", "shop/new.log": "", "shop/__pycache__/old.pyc": ""})
    (packages / "shop/uploads").mkdir()
    (tmp_path / "wheels.index").touch()
    for installed in (packages / "shop/old.py", tmp_path / "wheels.index"):
        os.utime(installed, (1, 1))
    assert check.written_into(tmp_path) == ["shop/new.log", "shop/uploads/"]


def test_advises_a_dependency_for_a_missing_module(tmp_path: Path) -> None:
    write(tmp_path, **{"shop.py": APP, "redis/redis.conf": ""})
    scaffold.init(tmp_path)
    error = import_error.summary(ModuleNotFoundError("No module named 'redis'"))
    explained = import_failure.explain("", f"h1: failed\n{error}", loader.load("local", tmp_path))
    assert explained.next_step.startswith("add the package that has redis")


@pytest.mark.parametrize(
    ("message", "advice"),
    [
        ("Error loading psycopg2 or psycopg module", "add the package that has psycopg2"),
        ("no key", "fix the app"),
    ],
)
def test_advises_a_dependency_if_another_error_names_the_missing_module(
    tmp_path: Path, message: str, advice: str
) -> None:
    write(tmp_path, **{"shop.py": APP})
    scaffold.init(tmp_path)
    error = RuntimeError(message)
    error.__context__ = ModuleNotFoundError("No module named 'psycopg2'")
    output = f"h1: failed\n{import_error.summary(error)}"
    assert import_failure.explain("", output, loader.load("local", tmp_path)).next_step.startswith(advice)


def project(folder: Path, services: str, **files: str) -> Path:
    """Write a repository whose `compose.yaml` has ``services``, and in which Git ignores `private*`."""
    compose = "services:\n" + textwrap.indent(services, "  ")
    write(folder, **{"compose.yaml": compose, "shop.py": APP, ".gitignore": "private*", **files})
    git(folder, "init")
    return folder


@pytest.mark.parametrize(
    ("keys", "first_line"),
    [
        ("command: ./run", "set -a; . ./.env; set +a"),
        ("command: ./run", "source private.sh"),
        ("command: ./run", ". ./link.sh"),
        ("command: 'sh -c \"WORD=${WORD} ./run\"'", ""),
        ("command: ./run, extends: {file: private.yaml, service: base}", ""),
    ],
)
def test_a_private_value_stays_secret_in_a_script(tmp_path: Path, keys: str, first_line: str) -> None:
    files = {
        ".env": "WORD=hidden",
        "private.sh": "WORD=hidden",
        "private.yaml": "services: {base: {environment: {WORD: hidden}}}",
        "run": f'{first_line}\nexport LOGIN="shop:$WORD" MODE=live\ncelery -A shop worker',
    }
    project(tmp_path, f"jobs: {{{keys}}}", **files)
    (tmp_path / "link.sh").symlink_to("private.sh")
    declared = detect(tmp_path).declared
    assert declared.secrets["LOGIN"] == "shop:hidden"
    assert declared.environment == {"MODE": "live"}


def test_an_ignored_file_makes_only_its_own_build_arguments_secret(tmp_path: Path) -> None:
    files = {
        "private.yaml": "services: {base: {build: {args: {WORD: hidden}}}}",
        "Dockerfile": "FROM python\nARG WORD\nENV LOGIN=shop:$WORD UPLOADS=/srv\nCMD celery -A shop worker",
    }
    project(tmp_path, "jobs: {extends: {file: private.yaml, service: base}}", **files)
    declared = detect(tmp_path).declared
    assert (declared.secrets, declared.environment) == ({"LOGIN": "shop:hidden"}, {"UPLOADS": "/srv"})


@pytest.mark.parametrize("line", ["set -a; . .env", "export $(grep -v '^#' .env | xargs)"])
def test_names_an_env_file_that_a_script_reads(tmp_path: Path, line: str) -> None:
    project(tmp_path, "jobs: {command: ./run}", run=f"{line}\ncelery -A shop worker", **{".env": "A=b"})
    assert "run:1: the variables in .env; add that file to `env_file`" in detect(tmp_path).declared.omitted


def test_a_name_that_abbreviates_password_is_secret(tmp_path: Path) -> None:
    write(tmp_path, Procfile="jobs: DB_PW=a DBPW=b UPWARD=c celery -A shop worker")
    assert detect(tmp_path).declared.secrets == {"DB_PW": "a", "DBPW": "b"}


def test_no_worker_gets_remap_sigterm(tmp_path: Path) -> None:
    procfile = "jobs: REMAP_SIGTERM=SIGQUIT celery -A shop worker"
    write(tmp_path, Procfile=procfile, **{".env": "REMAP_SIGTERM=SIGQUIT"})
    assert "Procfile:1: REMAP_SIGTERM, which would make" in detect(tmp_path).declared.omitted[0]
    scaffold.init(tmp_path)
    cluster = loader.load("local", tmp_path)
    assert "REMAP_SIGTERM" not in app_environment.load(cluster).of("scheduler")
    with (tmp_path / "deploy/clusters/local/group_vars/all.yml").open("a") as settings:
        settings.write("worker_nodes: [{name: more, environment: {REMAP_SIGTERM: SIGQUIT}}]\n")
    with pytest.raises(ClusterkitError, match="kill its running tasks"):
        loader.load("local", tmp_path)


@pytest.mark.parametrize(
    "files",
    [
        {"compose.yaml": "services: {jobs: {extends: {file: ops/base.yaml, service: jobs}}}"},
        {
            "compose.yaml": "include: [ops/base.yaml]",
            "compose.override.yaml": "services: {jobs: {tty: true}}",
        },
        {
            "compose.yaml": "include: [{path: [ops/base.yaml, more.yaml]}]",
            "more.yaml": "services: {jobs: {}}",
        },
    ],
)
def test_paths_start_at_the_folder_of_the_file_that_has_them(tmp_path: Path, files: dict[str, str]) -> None:
    base = "services: {jobs: {build: .., env_file: .env, volumes: ['./run:/start'], command: /start}}"
    write(tmp_path / "ops", run="celery -A shop worker", **{"base.yaml": base, ".env": "A=1"})
    write(tmp_path, Dockerfile="FROM python:3.12", **{".env": "A=2"}, **files)
    found = detect(tmp_path)
    assert (found.declared.env_files, found.python) == (["ops/.env"], "3.12")


def test_takes_the_grace_period_and_names_the_other_keys(tmp_path: Path) -> None:
    services = (
        "a: {command: celery -A shop worker, stop_grace_period: 1m30s, restart: always, user: app}\n"
        "b: {command: celery -A shop worker, stop_grace_period: $WAIT, stop_signal: SIGINT}"
    )
    found = scaffold.init(project(tmp_path, services)).found
    assert loader.load("compose", tmp_path).stop_timeout == 90
    assert found
    assert found.declared.omitted == [
        "compose.yaml:2: the Compose key `user`",
        "compose.yaml:3: the Compose key `stop_grace_period`",
        "compose.yaml:3: the Compose key `stop_signal`",
    ]


@pytest.mark.parametrize(("period", "seconds"), [("3s", None), ("2m", 120), ("1.5h", 5400), ("2m500ms", 121)])
def test_a_grace_period_shortens_no_stop_timeout(tmp_path: Path, period: str, seconds: int | None) -> None:
    scaffold.init(project(tmp_path, f"a: {{command: celery -A shop worker, stop_grace_period: {period}}}"))
    assert loader.load("local", tmp_path).stop_timeout == seconds
    assert "stop_timeout" not in (tmp_path / "deploy/clusters/shared.yml").read_text()


def test_omits_a_service_whose_profile_is_not_selected(tmp_path: Path) -> None:
    services = "".join(f"{name}: {{command: celery -A shop worker, profiles: [{name}]}}\n" for name in "ab")
    found = detect(project(tmp_path, services, **{".env": "COMPOSE_PROFILES=web,a"}))
    assert found.nodes() == [{"name": "a"}]
    assert found.declared.omitted[0].startswith("compose.yaml:3: b, whose Compose profile")


@pytest.mark.parametrize(
    "script",
    [
        'case "$1" in\na) celery -A shop worker -Q a;;\nb) celery -A shop worker -Q b;;\nesac',
        'if [ "$1" = a ]; then celery -A shop worker; else gunicorn shop; fi',
        '[ "$1" = a ] && exec celery -A shop worker',
    ],
)
def test_omits_a_worker_that_depends_on_a_condition(tmp_path: Path, script: str) -> None:
    found = detect(project(tmp_path, "a: {command: ./run a}\nb: {command: ./run b}", run=script))
    assert (found.app, found.nodes()) == ("shop", [{"name": "default"}])
    assert "cannot tell if the service `a` or `b` starts it" in found.declared.omitted[0]


def test_names_what_depends_on_arguments_that_a_script_changes(tmp_path: Path) -> None:
    script = 'export ROLE=$1; shift\ncelery -A shop worker "$@"'
    declared = detect(project(tmp_path, "jobs: {command: ./run -c 2}", run=script)).declared
    assert declared.omitted[0] == "run:2: options in a variable"
    assert not declared.environment


@pytest.mark.parametrize(
    ("command", "script"),
    [
        ("./run -Q celery", 'exec celery -A shop worker "$@"'),
        ("./run worker -Q celery", 'celery -A shop "${@}"'),
        ("./run celery", 'celery -A shop worker -Q "$1"'),
        ("./run", "celery -A shop worker -Q ${1:-celery}"),
        ("gosu celery ./run", "celery -A shop worker -Q celery"),
        ("./run", "PROGRAM=/venv/bin/celery\nrm -f celery.pid\n$PROGRAM -A shop worker -Q celery"),
        ("./run celery -A shop worker -Q celery", '>&2 echo "start the celery worker"\nexec "$@"'),
    ],
)
def test_follows_a_script_and_its_arguments(tmp_path: Path, command: str, script: str) -> None:
    found = detect(project(tmp_path, f"jobs: {{command: {command}}}", run=f"export MODE=live\n{script}"))
    assert found.nodes() == [{"name": "jobs", "queues": ["celery"]}]
    assert found.declared.environment == {"MODE": "live"}
    assert not [line for line in found.declared.omitted if line.startswith(("run:", "compose.yaml:"))]


@pytest.mark.parametrize(
    ("service", "script", "place"),
    [
        ("b: {command: ./absent.sh -Q celery}", "", "compose.yaml:3"),
        ("b: {command: /start-celeryworker}", "", "compose.yaml:3"),
        ("b: {command: ./run}", "sleep 1\ncelery multi start 2 -A shop", "run:2"),
        ("b: {command: ./run}", "celery -A shop worker -Q", "run:1"),
        ("b: {command: ./run}", "$PROGRAM -A shop worker", "run:1"),
        ("b: {command: ./run}", "su -c 'celery -A shop\n worker'", "run:1"),
        ("mail-worker: {image: shop}", "", "compose.yaml:3"),
    ],
)
def test_names_a_command_that_gives_no_node(tmp_path: Path, service: str, script: str, place: str) -> None:
    found = detect(project(tmp_path, f"a: {{command: celery -A shop worker}}\n{service}", run=script))
    assert [line.partition(": cannot tell whether ")[0] for line in found.declared.omitted] == [place]


def test_a_worker_gets_only_the_variables_of_dotenv_that_it_names(tmp_path: Path) -> None:
    service = "a: {command: celery -A shop worker, env_file: app.env, environment: [MAIL_KEY, 'B=${B}']}"
    files = {".env": "MAIL_KEY=hidden\nB=b\nHOST=h\nWEB_SECRET=web", "app.env": "URL=x://$HOST"}
    scaffold.init(project(tmp_path, service, **files))
    environment = app_environment.load(loader.load("local", tmp_path))
    assert environment.of("worker-a") == {"MAIL_KEY": "hidden", "B": "b", "URL": "x://h"}


def test_an_export_joins_the_networks_of_the_workers_and_their_broker(tmp_path: Path) -> None:
    services = (
        "jobs: {command: celery -A shop worker, networks: [default, back]}\n"
        "redis: {image: 'redis:7', networks: [front, back]}\n"
        "db: {image: postgres, networks: {back: {aliases: [data]}}}\n"
        "web: {command: gunicorn shop, networks: [front, public]}"
    )
    scaffold.init(project(tmp_path, services))
    assert loader.load("compose", tmp_path).compose_networks == ("back", "front")
    assert Project(tmp_path).host_in("PGHOST=data") == "data"


def test_names_what_it_cannot_evaluate(tmp_path: Path) -> None:
    service = (
        "a:\n  command: ./run\n  env_file: [{path: raw.env, format: raw}]\n"
        "  build: {dockerfile_inline: FROM python}\n  environment: {A: '${A:?set it}'}"
    )
    project(tmp_path, service, run="export B=${HOME%/*}\ncelery -A shop worker", **{"raw.env": "C='c'"})
    with (tmp_path / "compose.yaml").open("a") as file:
        file.write("\ninclude: [absent.yaml]")
    found = detect(tmp_path)
    assert not found.declared.environment | found.declared.secrets
    for text in ("key `build.dockerfile_inline`", "raw.env: its variables", ":6: A, ", "run:1: B, "):
        assert text in "\n".join(found.declared.omitted)
    assert "continuing without absent.yaml" in found.warnings[0]


@pytest.mark.parametrize("name", ["local", "compose"])
def test_each_node_gets_only_the_variables_of_its_service(tmp_path: Path, name: str) -> None:
    services = (
        "a: {command: celery -A shop worker, env_file: .env, environment: [TZ=UTC, ROLE=a, KEY=hidden-a]}\n"
        "b: {command: celery -A shop worker, environment: [TZ=UTC, ROLE=no, KEY=hidden-b, TOKEN=hidden-t]}"
    )
    found = scaffold.init(project(tmp_path, services, **{".env": "OWN=hidden-o"})).found
    environment = app_environment.load(loader.load(name, tmp_path))
    assert environment.of("worker-a") == {"TZ": "UTC", "ROLE": "a", "KEY": "hidden-a", "OWN": "hidden-o"}
    assert environment.of("worker-b") == {"TZ": "UTC", "ROLE": "no", "TOKEN": "hidden-t"}
    assert found
    assert found.declared.omitted[0].startswith("compose.yaml:3: KEY, only for the node b; ")
    assert not run(["git", "ls-files", "-o", "--exclude-standard", "deploy/**/secrets.yml"], "", tmp_path)
    assert not any("hidden" in file.read_text() for file in tmp_path.rglob("all.yml"))
    with pytest.raises(PreflightError, match="TOKEN"):
        app_environment.load(loader.load("production", tmp_path))


def test_names_the_secrets_that_a_new_clone_cannot_get_again(shop: Path) -> None:
    scaffold.init(shop)
    (shop / "deploy/clusters/compose/secrets.yml").unlink()
    write(shop, **{"compose.yaml": "services: {web: {command: gunicorn shop}}"})
    warning = scaffold.init(shop).warnings[0]
    assert "DATABASE_URL" in warning
    assert "deploy/clusters/compose/secrets.yml" in warning


def test_says_that_a_secret_is_a_copy(shop: Path) -> None:
    assert any("does not follow later changes" in line for line in detect(shop).declared.taken)


def test_says_that_compose_does_not_autoscale(shop: Path) -> None:
    assert any("--autoscale for `compose`" in line for line in detect(shop).declared.omitted)


def test_a_nodes_variable_can_have_several_lines(tmp_path: Path) -> None:
    services = 'a: {command: celery -A shop worker}\nb: {extends: a, environment: {TEXT: "x\\ny"}}'
    scaffold.init(project(tmp_path, services))
    assert loader.load("local", tmp_path).worker_nodes[1].environment == {"TEXT": "x\ny"}
