"""The Python environment, the services and the output of `clusterkit dev`."""

import json
import sys
from pathlib import Path

import pytest

from clusterkit.ops.config.roles.app import App
from clusterkit.ops.dev import environment, output, services
from clusterkit.ops.dev.source import Source
from clusterkit.ops.state.credentials import app_environment, secrets
from tests.unit.ops.conftest import Inventory


def create_environment(prefix: Path, *packages: str, python: str = "3.13") -> Path:
    for package in packages:
        (prefix / f"lib/python{python}/site-packages/{package}.dist-info").mkdir(parents=True)
    (prefix / "pyvenv.cfg").touch()
    return prefix


def test_takes_the_first_environment_that_can_run_a_worker(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, cluster = inventory.root, inventory.load()
    member = root / "packages" / "shop"
    for folder in (member, root / ".git"):
        folder.mkdir(parents=True, exist_ok=True)
    monkeypatch.setenv("VIRTUAL_ENV", sys.prefix)
    assert environment.of_project(cluster, member) is None, "the command's own lacks the app's packages"
    workspace = create_environment(root / ".venv", "celery-5.7.0")
    assert environment.of_project(cluster, member) == workspace
    for active, is_taken in (
        (create_environment(root / "other", "celery_types-1.0"), False),
        (create_environment(root / "old", "celery-5.7.0", python="3.10"), False),
        (create_environment(root / "poetry", "celery-5.7.0"), True),
    ):
        monkeypatch.setenv("VIRTUAL_ENV", str(active))
        assert environment.of_project(cluster, member) == (active if is_taken else workspace)


def test_asks_poetry_last_and_finds_the_editable_projects(
    inventory: Inventory, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, elsewhere = inventory.root, tmp_path_factory.mktemp("poetry")
    prefix = create_environment(elsewhere / "env", "celery-5.7.0", "shared-1", "outside-1", "copied-1")
    (elsewhere / "poetry").write_text(f'#!/bin/sh\n[ "$*" = "env info --path" ] && echo {prefix}\n')
    (elsewhere / "poetry").chmod(0o700)
    monkeypatch.setenv("PATH", str(elsewhere), prepend=":")
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    assert environment.of_project(inventory.load(), root) is None
    (root / "poetry.lock").touch()
    assert environment.of_project(inventory.load(), root) == prefix
    for name, folder in {"shared": root / "my lib", "outside": elsewhere, "copied": root / "old"}.items():
        (metadata,) = prefix.glob(f"lib/*/site-packages/{name}-*")
        origin = {"url": folder.as_uri(), "dir_info": {"editable": name != "copied"}}
        (metadata / "direct_url.json").write_text(json.dumps(origin))
    assert environment.editable_folders(prefix, root) == [root / "my lib"]


def test_adds_only_the_runtime_library_to_a_complete_environment(inventory: Inventory) -> None:
    prefix = create_environment(inventory.root / ".venv", "celery-5.7.0rc1", "packaging-26.0", "redis-5.2.1")
    (library,) = environment.additions(inventory.load(), prefix, [], pytest.fail)
    assert [path.relative_to(library).as_posix() for path in library.glob("*/*")] == ["clusterkit/runtime"]
    assert (library / "clusterkit/runtime/client.py").is_file()


def test_services_get_the_inventorys_variables_and_leave_the_deployed_files_alone(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("TOKEN", "DATABASE_URL", "CLUSTERKIT_EXPORT"):
        monkeypatch.setenv(name, "of the shell")
    inventory.settings(environment="environment: {TOKEN: \"a,b='c' #%\"}")
    (inventory.root / ".env").write_text("DATABASE_URL=of the file\nBUCKET=of the file\n")
    cluster = inventory.load().model_copy(update={"home": inventory.root / "home"})
    app = App(cluster, secrets.generate(cluster.own_users), app_environment.load(cluster), "dev")
    source = Source(inventory.root, inventory.root / "src")
    check, worker, *_ = services.of(app, source, Path("/venv"), [Path("/added")])
    assert worker.python == Path("/venv/bin/python")
    assert worker.arguments[3:5] == ("worker", "--hostname")
    assert "{slot}@" in worker.arguments[5]
    assert worker.environment["TOKEN"] == "a,b='c' #%"
    assert worker.environment["PYTHONPATH"] == f"{source.import_root}:/added"
    assert worker.environment["DATABASE_URL"] == "of the shell"
    assert worker.environment["BUCKET"] == "of the file"
    assert "CLUSTERKIT_EXPORT" not in worker.environment
    assert [path for path in cluster.home.rglob("*") if path.is_file()] == []
    for service, has_login in ((worker, True), (check, False)):
        file = Path(service.environment["CLUSTERKIT_CONFIG"])
        assert file.stat().st_mode & 0o077 == 0
        assert ("@" in json.loads(file.read_text())["broker_url"]) == has_login


def test_shows_one_line_for_a_task_and_the_apps_own_lines() -> None:
    task = "shop.total[3f2a9c1e-0000-4000-8000-000000000000]"
    log = f"""\
[2026-01-31 09:14:02,001: INFO/MainProcess] Task {task} received, 0.001 s after web sent it to mail
[2026-01-31 09:14:02,002: WARNING/ForkPoolWorker-1] Connected to amqp://partner
[2026-01-31 09:14:02,003: INFO/ForkPoolWorker-1] Task {task} succeeded in 4.1e-03s: 42
INFO 09:14 trace Task {task} raised unexpected: KeyError(1)
  File "/venv/celery/app/trace.py", line 1, in trace_task
    R = retval = fun(*args, **kwargs)
  File "/shop/shop.py", line 2, in total
    return prices[1]
"""
    assert list(output.shortened(log.splitlines())) == [
        "09:14:02 WARNING Connected to amqp://partner",
        "09:14:02 shop.total[3f2a9c1e] succeeded in 0.004 s: 42",
        "INFO 09:14 trace shop.total[3f2a9c1e] raised unexpected: KeyError(1)",
        '  File "/shop/shop.py", line 2, in total',
        "    return prices[1]",
    ]


def test_hides_the_warning_of_a_blocked_loop_only_after_a_breakpoint() -> None:
    lines = ["watchdog: Task shop.total[1] blocks the event loop:", '  File "shop.py"', "    total()", "next"]
    assert list(output.shortened(lines)) == lines
    assert list(output.shortened(lines, after_debugger=True)) == ["next"]
