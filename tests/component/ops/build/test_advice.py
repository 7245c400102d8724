"""Each line that clusterkit tells the user to paste is applied to the project that caused it, and helps."""

from __future__ import annotations

import functools
import io
import json
import os
import platform
import re
import sqlite3
import subprocess
import sys
import zipfile
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from rich.console import Console

from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import app_report, app_settings
from clusterkit.ops.config.roles import release as release_role
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.init import scaffold
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import check
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.release.hook import HookOrder
from tests.component.ops.build.test_wheelhouse import sdist, wheel
from tests.support.checks import advice
from tests.support.checks.advice import HERE, Project
from tests.support.harness import BIN, ROOT
from tests.unit.ops.build.test_app_wheel import write

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.report import Report

KIT = ROOT / "deploy/clusterkit"
#: The code whose messages need a case.
ADVISERS = ("runtime/release", "ops/build", "ops/init")
#: Functions whose messages quote a line that is not for pasting.
QUOTING = {
    "inspect_in_task": "the user moves the call; `producer_permission` then has the line",
    "_add_stop_timeout": "it reports what `init` has written",
    "_missing_secrets": "`NAME: value` stands for the user's own secrets",
}
#: Imports an app in a new process for each request, without the second that Celery's import takes.
IMPORTER = """
import json, os, sys
from clusterkit.runtime.release import manifest

for request in sys.stdin:
    if not os.fork():
        folder, variables = json.loads(request)
        os.environ.update(variables)
        os.chdir(folder)
        sys.path.insert(0, folder)
        sys.argv[1:] = ["shop"]
        sys.exit(manifest.main())
    print("\\nexit", os.wait()[1], flush=True)
"""


@functools.cache
def importer() -> subprocess.Popen[str]:
    command = [sys.executable, "-B", "-c", IMPORTER]
    return subprocess.Popen(command, env={}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@pytest.fixture(scope="module", autouse=True)
def _stop_the_importer() -> Iterator[None]:
    yield
    if importer.cache_info().currsize:
        importer().communicate()
        importer.cache_clear()


def imported(cluster: Cluster) -> Report:
    """Return the findings without building a release: the app is imported in the tests' environment."""
    cluster, manifest = app_settings.imported(cluster, describe, lambda _: None)
    return app_report.of(cluster, {"": manifest}, Record.load(cluster))


def deployed_before(cluster: Cluster) -> Report:
    """Return the findings on a cluster whose deployed release had none."""
    cluster.state_dir.mkdir(exist_ok=True)
    record = Record.load(cluster)
    record.deployed("release", "up", ".", {})
    record.update_tasks({}, None, [])
    return imported(cluster)


def describe(cluster: Cluster) -> Manifest:
    environment = app_environment.load(cluster)
    app = App(cluster, secrets.generate(cluster.own_users), environment, "release")
    file = cluster.root / "cluster-file"
    file.write_text(release_role.entries(app, {"": Path()}, {})[""]["cluster_file"])
    variables = {**environment.of("scheduler"), "CLUSTERKIT_CONFIG": str(file)}
    process, lines = importer(), []
    assert process.stdout
    print(json.dumps([str(cluster.root), variables]), file=process.stdin, flush=True)
    while (line := process.stdout.readline()) and not line.startswith("exit"):
        lines.append(line)
    assert line == "exit 0\n"
    manifest: Manifest = json.loads("".join(lines))
    return manifest


def built(cluster: Cluster) -> Report:
    check.build_here(cluster, lambda _: None)
    return app_report.of(cluster, {"": {"tasks": {}}})


def installed(cluster: Cluster) -> Report:
    return check.check(cluster, Console(file=io.StringIO()), static=True).report


def started(cluster: Cluster) -> Report:
    return check.check(cluster, Console(file=io.StringIO())).report


@dataclass(frozen=True)
class Case:
    """A project that makes the function ``origin`` print a line for each of the ``keys``."""

    origin: str
    keys: str
    code: str = ""
    """Follows the creation of `app` and its task `work` in `shop.py`."""
    settings: dict[str, Any] = field(default_factory=dict)
    into: str = ""
    files: dict[str, str] = field(default_factory=dict)
    prepare: Callable[[Path], object] = lambda _: None
    run: Callable[[Cluster], Report] = imported
    finding: str = ""
    """The finding that has the line, unless ``origin`` is its rule or the line is in an error."""
    remains: bool = False
    """Whether the finding stays, with other subjects."""
    variant: str = ""
    is_gate: bool = False
    """Whether CI runs the case, although it builds a release."""


def nodes(**keys: Any) -> dict[str, Any]:
    return {"worker_nodes": [{"name": "main", **keys}]}


def task(options: str = "", body: str = "pass") -> str:
    return f"@app.task({options})\ndef other(*_):\n    {body}\n"


def old_pin(root: Path, *, has_newer: bool) -> None:
    """Pin a package whose build fails. It has a wheel in a newer version, or else for another Python."""
    (root / "index").mkdir()
    sdist(root, "paint", "1", "raise OSError('paint.h: No such file')")
    other = wheel(root / "index", "paint", "2" if has_newer else "1")
    if not has_newer:
        tag = f"cp3{OTHER_MINOR}-cp3{OTHER_MINOR}-manylinux2014_{platform.machine()}"
        other.rename(other.with_name(f"paint-1-{tag}.whl"))


def without_requirements(root: Path) -> None:
    (root / "requirements.txt").unlink()


def stale_lock(root: Path) -> None:
    uv_lock(root)
    (root / "pyproject.toml").write_text(PLAIN.replace("celery", "six"))


def uv_lock(root: Path, *options: str) -> None:
    subprocess.run([BIN / "uv", "lock", "--python", sys.executable, *options], cwd=root, check=True)


OWN_INDEX = "--no-index\n--find-links index\n"
OTHER_MINOR = sys.version_info.minor + 1
APP = """\
import os
from celery import Celery, Task, signals
app = Celery("shop", broker=os.environ.get("SHOP_BROKER", "redis://old"))
os.environ["SHOP_REGION"]  # a pasted line must not drop the user's variables
@app.task
def work(*_):
    pass
"""
BACKEND = 'app.conf.result_backend = "cache+memory://"\n'
PRODUCERS = {"producers": [{"name": "web", "forget": True}]}
REDBEAT = "from redbeat import RedBeatSchedulerEntry\n"
SCHEDULER = """
from celery.beat import Scheduler
class Clock(Scheduler):
    def setup_schedule(self):
        pass
app.conf.beat_scheduler = "shop:Clock"
app.conf.beat_schedule = {"often": {"task": "shop.work", "schedule": 60}}
"""
ASYNC = f"""
import asyncio
class Looping(Task):
    {HERE}
    def __call__(self):
        return asyncio.run(self.run())
@app.task(base=Looping)
async def wait():
    pass
"""
BATCH = task("flush_every=500, flush_interval=1")
PACKAGE = """\
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
[project]
name = "store"
version = "1"
dependencies = %s
"""
PLAIN = "[project]\nname = 'shop'\nversion = '1'\ndependencies = ['celery']\n"
POETRY = '[tool.poetry]\npackage-mode = false\n[tool.poetry.dependencies]\npython = "^3.11"\ncelery = "*"\n'
PIPFILE = '[packages]\ncelery = "*"\n[dev-packages]\npython-dotenv = "*"\n'
DJANGO_PACKAGES = ["django>=5.2,<6", "django-celery-beat", "django-celery-results"]
DJANGO_SETTINGS = """\
import os
SECRET_KEY = "x"
INSTALLED_APPS = ["django_celery_beat", "django_celery_results"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_DATABASE"]}}
CELERY_RESULT_BACKEND = "django-db"
"""
#: As in Django's and Celery's tutorials, each entry point sets the variable.
CHOOSE_SETTINGS = 'import os\nos.environ.setdefault("DJANGO_SETTINGS_MODULE", "store.settings")\n'
MANAGE = f"{CHOOSE_SETTINGS}from django.core.management import execute_from_command_line as run\nrun()\n"


def django(source: str = "", settings: str = "") -> dict[str, str]:
    """Return a Django project without `manage.py`, whose package is in the folder ``source``."""
    configure = 'app.config_from_object("django.conf:settings", namespace="CELERY")'
    return {
        "requirements.txt": "\n".join(DJANGO_PACKAGES),
        "shop.py": f"{CHOOSE_SETTINGS}{APP}{configure}",
        f"{source}store/__init__.py": "",
        f"{source}store/settings.py": DJANGO_SETTINGS + settings,
    }


def hook_case(variant: str, files: dict[str, str], **keys: Any) -> Case:
    defaults: dict[str, Any] = {
        "finding": "no-migration-hook",
        "run": installed,
        "settings": {"result_backend": "app"},
    }
    return Case("migration_advice", "hooks", files=files, variant=variant, **defaults | keys)


def missing_case(variant: str, key: str, files: dict[str, str], **keys: Any) -> Case:
    return Case("_missing_module", key, "import dotenv", files=files, run=installed, variant=variant, **keys)


CASES = [
    Case("async_on_greenlets", "pool", ASYNC, nodes(pool="gevent", concurrency=500), "worker_nodes"),
    Case("async_on_greenlets", "clusterkit_run_returns", ASYNC, nodes(pool="gevent")),
    Case(
        "async_on_untested_celery",
        "clusterkit_run_returns",
        ASYNC,
        files={"requirements.txt": "celery==5.4.0"},
        run=installed,
    ),
    Case(
        "data_in_release",
        "working_directory",
        files=django(settings='MEDIA_ROOT = "uploads"'),
        run=installed,
    ),
    Case(
        "django_tasks_priorities",
        "priority_order",
        "import django_tasks_celery",
        {"priority_order": "redis"},
        files={"django_tasks_celery.py": ""},
        remains=True,
    ),
    Case("eager_results", "result_backend", BACKEND + task("store_eager_result=True"), PRODUCERS),
    Case("early_ack", "force_acks_late", task("acks_late=False")),
    Case("ignored_schedule", "beat_scheduler", SCHEDULER, {"beat_scheduler": "app"}),
    Case(
        "memory_limit_too_low", "max_memory_per_child", "", nodes(max_memory_per_child="9M"), "worker_nodes"
    ),
    Case("no_rerun_after_crash", "force_acks_late", task("reject_on_worker_lost=False")),
    Case(
        "node_hooks",
        "stop_first",
        "@signals.worker_ready.connect\ndef bind(**_): pass",
        nodes(),
        "worker_nodes",
    ),
    Case(
        "own_queues",
        "app_queues app_exchanges",
        'import kombu\nEVENTS = kombu.Queue("events", kombu.Exchange("news"))',
        PRODUCERS | {"app_queues": ["orders"]},
    ),
    Case(
        "pool_ignores_keys", "pool", 'app.conf.worker_pool = "threads"', nodes(time_limit=9), "worker_nodes"
    ),
    *(
        Case("pool_ignores_time_limits", "pool", code, nodes(pool="gevent"), "worker_nodes")
        for code in (
            task("soft_time_limit=9"),
            "app.conf.task_soft_time_limit = 9",
            'app.conf.task_annotations = {"*": {"soft_time_limit": 9}}',
        )
    ),
    Case(
        "priorities_and_prefetch",
        "prefetch_multiplier",
        task("priority=3"),
        nodes(prefetch_multiplier=60),
        "worker_nodes",
    ),
    Case("priority_order", "priority_order", task("priority=3"), run=deployed_before),
    Case(
        "priority_order",
        "priority_order",
        'app.conf.update(broker_url="amqp://old", task_queue_max_priority=9)',
        {"priority_order": "redis"},
        variant="remove",
    ),
    Case("producer_permission", "name", "def view(): app.control.ping(), AsyncResult(1).revoke()", PRODUCERS),
    Case("producer_permission", "name", "def view(): app.control.ping()", variant="first"),
    Case("redbeat_not_running", "beat_scheduler", REDBEAT + SCHEDULER, {"beat_scheduler": "app"}),
    Case("redbeat_permission", "schedule_from_tasks", REDBEAT),
    Case("redbeat_permission", "schedule", REDBEAT, PRODUCERS),
    Case(
        "redis_branch",
        "SHOP_BROKER",
        'def size():\n  if not conf.BROKER.startswith("redis://"):\n    return 0\n  r.llen("celery")',
        {"environment": {"SHOP_BROKER": "redis://old/1"}},
    ),
    Case("replaced_result_backend", "result_backend", BACKEND, PRODUCERS | {"result_expires": 60}),
    Case(
        "replaced_scheduler",
        "beat_scheduler",
        f"{SCHEDULER}app.conf.beat_schedule = {{}}",
        run=deployed_before,
    ),
    Case(
        "rerun_after_timeout",
        "acks_on_timeout",
        f"class Base(Task):\n  acks_on_failure_or_timeout = False\n  {HERE}\n{task('base=Base')}",
    ),
    Case(
        "result_compression",
        "result_compression",
        f'class Settings:\n  result_compression = "bzip2"\n  {HERE}\napp.config_from_object(Settings)',
    ),
    Case("results_expire", "result_expires", "app.conf.result_expires = None"),
    Case("result_store_access", "result_backend", BACKEND + task(body='app.backend.client.lock("report")')),
    Case(
        "serializer_not_enabled",
        "serializers",
        task('serializer="yaml"') + 'app.conf.accept_content = ["yaml"]',
    ),
    Case("small_prefetch", "prefetch_multiplier", BATCH, nodes(prefetch_multiplier=2), "worker_nodes"),
    Case("time_limit_above_node", "name", task("time_limit=9000.5"), nodes(concurrency=3)),
    Case("time_limit_above_node", "name", task("time_limit=9000"), variant="first"),
    Case(
        "time_limit_above_node",
        "name",
        task("time_limit=9000"),
        {"queues": {"celery": {}, "bulk": {"profile": "throughput"}}, "default_queue": "celery"},
        variant="profiles",
    ),
    Case("unknown_queue_in_call", "name", task(body='work.apply_async(queue="mail")'), nodes(concurrency=3)),
    Case(
        "unsupported_option",
        "celery_settings",
        task("clusterkit_unique_key='one'"),
        {"celery_settings": "stock", "drills": True},
    ),
    Case("unusable_result_backend", "result_backend", "", {"result_backend": "app"}),
    hook_case("folder", django() | {"manage.py": MANAGE}),
    hook_case("package", django("src/") | {"manage.py": MANAGE, "pyproject.toml": PACKAGE % DJANGO_PACKAGES}),
    hook_case("no-manage", django()),
    hook_case("start", django() | {"manage.py": MANAGE}, finding="start-failure", run=started, settings={}),
    Case(
        "start_failure",
        "result_backend",
        f'{BACKEND}signals.worker_ready.connect(lambda **_: app.backend.set("hits", "1"), weak=False)',
        {"result_backend": "cluster"},
        run=started,
    ),
    Case("start_failure", "C_FORCE_ROOT", "", {"serializers": ["pickle"]}, run=started),
    Case(
        "_import_modules",
        "result_backend",
        f'{BACKEND}app.conf.imports = ["counter"]',
        files={"counter.py": 'from shop import app\napp.backend.set("hits", "1")'},
        run=installed,
    ),
    Case(
        "_advice",
        "CELERY_SKIP_CHECKS",
        files=django(settings='ROOT_URLCONF = "store.urls"')
        | {"store/urls.py": "raise OSError('no assets')"},
        run=installed,
    ),
    missing_case(
        "group",
        "dependency_groups",
        {"pyproject.toml": f"{PLAIN}[dependency-groups]\nlive = ['six']\ndev = ['python-dotenv>=1']"},
        settings={"dependency_groups": ["live"]},
        is_gate=True,
    ),
    missing_case(
        "extra", "app_source", {"pyproject.toml": f"{PLAIN}optional-dependencies.local = ['python_dotenv']"}
    ),
    missing_case(
        "file", "app_source", {"requirements/local.txt": "-r ../requirements.txt\npython-dotenv>=1  # ours"}
    ),
    missing_case(
        "poetry",
        "dependency_groups",
        {"pyproject.toml": f'{POETRY}[tool.poetry.group.dev.dependencies]\npython-dotenv = "*"'},
    ),
    missing_case("pipenv", "dependency_groups", {"Pipfile": PIPFILE}, prepare=without_requirements),
    Case(
        "_build_package",
        "package",
        files={"pyproject.toml": PACKAGE % ["celery"]},  # without the module that the backend expects
        run=built,
    ),
    Case(
        "advice",
        "include_ignored",
        "import rates",
        files={".gitignore": "rates.py", "rates.py": ""},
        prepare=lambda root: subprocess.run(["git", "init", "-q", root], check=True),
        run=installed,
    ),
    Case(
        "advice",
        "dependency_files",
        files={"requirements/live.txt": "celery"},
        prepare=without_requirements,
        run=built,
    ),
    Case(
        "files",
        "dependency_files",
        files={"pyproject.toml": PLAIN, "Pipfile": PIPFILE, "Pipfile.lock": "{}"},
        prepare=uv_lock,
        run=built,
    ),
    Case(
        "export",
        "run",
        files={"pyproject.toml": PLAIN},
        prepare=stale_lock,
        run=built,
    ),
    Case(
        "_suggest_unlocking",
        "dependency_overrides",
        files={"pyproject.toml": PLAIN.replace("'celery'", "'celery', 'redis'")},
        prepare=lambda root: uv_lock(root, "--upgrade-package", "redis==3.5.3"),
        run=built,
    ),
    Case(
        "_check_source",
        "app_source",
        settings={"app_source": str(ROOT), "celery_app": "tasks.app:app"},
        prepare=lambda root: (root / "tasks").symlink_to(ROOT / "tasks"),
        run=built,
    ),
    Case(
        "_diagnose",
        "python",
        files={"requirements.txt": f"{OWN_INDEX}paint"},
        prepare=lambda root: wheel(root / "index", "paint", python=f">=3.{OTHER_MINOR}"),
        run=built,
    ),
    *(
        Case(
            "with_cure",
            key,
            files={"requirements.txt": f"{OWN_INDEX}paint==1"},
            prepare=functools.partial(old_pin, has_newer=key != "python"),
            run=built,
        )
        for key in ("python", "dependency_overrides")
    ),
]


def create(case: Case, root: Path) -> Project:
    project = Project(root)
    variables = {"SHOP_REGION": "north", "SHOP_DATABASE": str(root.with_suffix(".db"))}
    settings = {"celery_app": "shop", "service_backend": "supervisor", "app_source": "."} | case.settings
    settings["environment"] = variables | settings.get("environment", {})
    hosts = "deploy/clusters/local/hosts.yml"
    files = {"shop.py": APP + case.code, "requirements.txt": "celery", hosts: (ROOT / hosts).read_text()}
    write(root, **files | case.files | {str(project.inventory): yaml.safe_dump(settings)})
    case.prepare(root)
    (root / ".cluster").mkdir()
    (cache := ROOT / ".cluster/wheels").mkdir(parents=True, exist_ok=True)
    (root / ".cluster/wheels").symlink_to(cache)
    return project


def migrate(cluster: Cluster) -> None:
    """Run the cluster's hook in the release that `check` has installed, and see the tables."""
    (python,) = cluster.state_dir.glob("check/releases/*/venv/bin/python")
    order = HookOrder(list(cluster.hooks.before_release), 300, "{}", dict(cluster.environment), [])
    command = [str(python), "-I", "-m", "clusterkit.runtime.release.hook"]
    output = subprocess.check_output(command, cwd=cluster.state_dir, env={}, input=order.packed(), text=True)
    assert [result["code"] for result in json.loads(output)] == [0], output
    with closing(sqlite3.connect(cluster.environment["SHOP_DATABASE"])) as database:
        assert database.execute("SELECT * FROM django_celery_results_taskresult").fetchall() == []


def kept(settings: Any) -> set[tuple[Any, ...]]:
    """Return the paths of the keys in ``settings``, and of the strings in its lists."""
    if isinstance(settings, list):
        settings = {entry["name"] if isinstance(entry, dict) else entry: entry for entry in settings}
    items = settings.items() if isinstance(settings, dict) else ()
    return {(key, *path) for key, value in items for path in ((), *kept(value))}


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(
            case,
            id="-".join(filter(None, [case.origin, *case.keys.split(), case.variant])),
            marks=() if case.run in {imported, deployed_before} or case.is_gate else pytest.mark.long,
        )
        for case in CASES
    ],
)
def test_the_printed_line_removes_the_problem(case: Case, tmp_path: Path) -> None:
    if case.keys == "C_FORCE_ROOT" and os.geteuid():
        pytest.skip("Celery refuses pickle only as root")
    project = create(case, tmp_path / "project")
    name = case.finding or case.origin.replace("_", "-")
    before = loader.load("local", project.root)
    subjects: tuple[str, ...] = ()
    try:
        report = case.run(before)
    except ReleaseError as error:
        text = f"{error}\n{error.next_step}"
        assert len(text.splitlines()) < 20, text
    else:
        (finding,) = (finding for finding in report.findings if finding.id == name)
        text, subjects = report.describe([finding]), finding.subjects
    written = kept(yaml.safe_load(project.inventory.read_text()))

    for key in case.keys.split():
        project.follow(text, key, case.into)

    cluster = loader.load("local", project.root)
    assert written - kept(yaml.safe_load(project.inventory.read_text())) <= {(case.keys,)}, "keys were lost"
    assert before.queues.keys() <= {queue for node in cluster.worker_nodes for queue in node.queues}
    if case.keys == "hooks":
        migrate(cluster)
    report = case.run(cluster)
    assert not report.errors, report.text()
    left = [subject for finding in report.findings if finding.id == name for subject in finding.subjects]
    assert not (set(left) & set(subjects) if case.remains else left), report.text()


@pytest.mark.long
def test_the_printed_line_connects_a_producer_that_has_its_own_loader(tmp_path: Path) -> None:
    app = "from celery.loaders.app import AppLoader\nclass YourLoader(AppLoader): pass\n"
    app += APP.replace('Celery("shop", ', "Celery(loader=YourLoader, ")
    project = create(Case("", "", settings=PRODUCERS, files={"shop.py": app}), tmp_path / "project")
    (error,) = started(loader.load("local", project.root)).errors
    (line,) = re.findall("`(.*?)`", error.fix)
    write(project.root, **{"shop.py": app + line})
    report = started(loader.load("local", project.root))
    assert not report.errors, report.text()


def test_a_new_cluster_checks_the_schedule_against_the_scheduler_that_it_follows(tmp_path: Path) -> None:
    report = imported(loader.load("local", create(Case("", "", SCHEDULER), tmp_path / "project").root))
    assert [(error.id, error.subjects) for error in report.errors] == [("ignored-schedule", ("often",))]


@pytest.mark.parametrize(
    ("code", "is_refused"),
    [
        ("@signals.beat_init.connect\ndef add(sender, **_):\n    sender.scheduler.add(name='a')", True),
        ("def add(sender, **_):\n    sender.scheduler.add(name='a')\nsignals.beat_init.connect(add)", True),
        ("def add(crawler):\n    crawler.scheduler.add('a')", False),
    ],
)
def test_refuses_added_entries_only_in_a_receiver_of_beat_init(
    code: str, is_refused: bool, tmp_path: Path
) -> None:
    report = imported(loader.load("local", create(Case("", "", code), tmp_path / "project").root))
    (severity,) = (finding.severity for finding in report.findings if finding.id == "added-entries")
    assert severity == ("error" if is_refused else "warning")


def test_the_lines_that_init_prints_let_setuptools_find_the_package(tmp_path: Path) -> None:
    write(
        root := tmp_path / "shop",
        **{"pyproject.toml": PLAIN, "shop/__init__.py": APP, "shop/mail/__init__.py": ""},
    )
    (hint,) = (warning for warning in scaffold.init(root).warnings if "[tool.setuptools" in warning)
    command = ["uv", "build", "--wheel", "--no-build-isolation", "--python", sys.executable]
    with pytest.raises(ReleaseError, match="find` directive"):
        run(command, "building", root)
    write(root, **{"pyproject.toml": PLAIN + hint.partition("\n")[2]})
    run(command, "building", root)
    with zipfile.ZipFile(next(root.glob("dist/*.whl"))) as archive:
        assert {name for name in archive.namelist() if name.endswith(".py")} == {
            "shop/__init__.py",
            "shop/mail/__init__.py",
        }


def test_every_line_to_paste_has_a_case() -> None:
    files = [file for folder in ADVISERS for file in (KIT / folder).rglob("*.py")]
    printed = {line for file in files for line in advice.printed_in(file)}
    tried = {(case.origin, key) for case in CASES for key in case.keys.split()}
    assert {origin for origin, _ in printed} >= {origin for origin, _ in tried} | QUOTING.keys()
    assert [
        (origin, pattern)
        for origin, pattern in sorted(printed)
        if origin not in QUOTING
        and not any(re.fullmatch(pattern, key) for name, key in tried if name == origin)
    ] == []
