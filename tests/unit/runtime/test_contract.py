"""The names that running nodes, stored messages, old releases and exports rely on.

If one of these tests fails, restore the name, or raise `contract.VERSION` and record the new names here.
"""

from __future__ import annotations

import re
from dataclasses import fields
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

import pytest

from clusterkit.ops.inventory.model import WorkerNode
from clusterkit.runtime import contract
from clusterkit.runtime.contract import headers, manifest, node_file, replies, store_keys
from clusterkit.runtime.core.config.app_setup import APP_FOLDER

ROOT = Path(__file__).parents[3]


def constants(module: ModuleType) -> set[str]:
    return {value for name, value in vars(module).items() if name.isupper() and isinstance(value, str)}


#: Kind -> the current names, and the prefix and the remainders of the names that this contract version has.
NAMES = {
    "headers": (
        constants(headers),
        "clusterkit-",
        (
            "sent first-sent origin copy-result waiting-since turn deliveries redelivered deaths"
            " failure failure-priority unreadable"
        ),
    ),
    "keys": (constants(store_keys), "clusterkit:", "revoked audit version moved"),
    "records": (
        constants(store_keys),
        "clusterkit:executions:",
        "rejected: deaths: key: rate: requeued:",
    ),
    "commands": (constants(replies), "", "sync_pauses requeue_waiting task_outcomes shorten_stop_timeout"),
    "stats": (
        set(replies.Stats.__annotations__),
        "clusterkit_",
        "degraded failed_safeguards fast_path pauses replaced sizing stuck",
    ),
    "manifest": (
        set(manifest.Manifest.__annotations__),
        "",
        (
            "tasks async schedule named declared default_queue urgent unprefixed degraded choices memory"
            " own_settings defaults weakened untested_libraries"
        ),
    ),
}


@pytest.mark.parametrize("kind", NAMES)
def test_keeps_the_names_of_its_version(kind: str) -> None:
    current, prefix, names = NAMES[kind]
    assert (contract.VERSION, {prefix + name for name in names.split()} - current) == ("0.5.0", set())


def test_the_node_file_has_no_field_that_an_older_wheel_would_refuse() -> None:
    names = " ".join(field.name for field in fields(node_file.NodeFile))
    assert names == "name options environment secrets requires settings auto version"


def test_a_nodes_settings_are_keys_of_the_inventory() -> None:
    assert node_file.NodeSettings.__annotations__.keys() <= WorkerNode.model_fields.keys()


def test_every_key_of_the_store_says_whether_a_move_and_a_backup_keep_it() -> None:
    names = {name for name in constants(store_keys) if name.startswith("clusterkit:")}
    assert names - store_keys.FATES.keys() == {store_keys.EXECUTIONS}
    package = ROOT / "deploy/clusterkit"
    made_up = {
        (file.name, name)
        for file in package.rglob("*.py")
        if file.name != "store_keys.py"
        for groups in re.findall(r"[\"'](clusterkit:\w[\w:]*)|(EXECUTIONS(?:}[\w{]| \+))", file.read_text())
        for name in filter(None, groups)
    }
    assert made_up == {
        ("store_election.py", store_keys.POSITION),
        ("inspection.py", "clusterkit:inspect"),  # a routing key
        ("drill.py", "EXECUTIONS}{"),
    }


def test_every_header_has_a_type() -> None:
    assert headers.Headers.__annotations__.keys() == {*constants(headers), "expires"}


def test_the_contract_starts_no_thread_and_talks_to_no_server() -> None:
    effects = r"\b(Thread\w*|Timer|Connection|Redis|socket|channel|clone)\(|\b(atexit|register_at_fork)\b"
    effects += r"|\b(threading\b|store\.\w+\()"
    modules = sorted(Path(contract.__file__).parent.glob("*.py"))
    assert [module.name for module in modules if re.search(effects, module.read_text())] == []


def test_commands_name_only_modules_that_older_releases_have() -> None:
    """After a rollback, this version's service definitions and hooks run in an older release."""
    files = [*ROOT.glob("deploy/clusterkit/ops/**/*.py"), *ROOT.glob("ansible/library/*.py")]
    files += ROOT.glob("deploy/clusterkit/extras/**/*.py")
    files.append(ROOT / "compose/images/worker/celery")
    files.remove(ROOT / "deploy/clusterkit/ops/dev/launcher.py")  # `dev` first replaces an older release
    pattern = r'(?:"|-m |--app )clusterkit\.runtime\.([\w.]+)'
    named = {name for file in files for name in re.findall(pattern, file.read_text())}
    assert named == {
        *("release.environment", "release.hook", "release.manifest", "app"),
        "worker.execute.asyncio_pool",
        *("services.deadletter_notifier", "services.entry", "services.exporter"),
    }
    assert [name for name in named if not find_spec(f"clusterkit.runtime.{name}")] == []


@pytest.mark.parametrize(
    ("file", "shown"),
    [
        (f"/opt/r1/venv/lib/python3.11/site-packages/{APP_FOLDER}/shop/tasks.py", "shop/tasks.py"),
        ("/opt/r1/venv/lib/python3.11/site-packages/redis/client.py", "redis/client.py"),
        ("/usr/lib/python3.11/asyncio/tasks.py", "/usr/lib/python3.11/asyncio/tasks.py"),
    ],
)
def test_a_stack_omits_the_path_of_the_release(file: str, shown: str) -> None:
    text = replies.stack_text([{"file": file, "line": 7, "name": "add", "source": "pass"}])
    assert text == f'  File "{shown}", line 7, in add\n    pass'
