"""Writes the samples of stored data in `tests/support/inputs/samples/`, each with the code of its commit.

    .venv/bin/python tests/tools/samples.py [COMMIT...]

For each commit in `WRITERS`, the script unpacks that commit and runs itself there. A sample's folder is named
after its format and version. For a new version, add the commit that first writes it, and keep all others.
Every password is `PASSWORD`, and the CA is that of no cluster.
"""

# ruff: noqa: PLC0415 - each function imports the modules of its own commit

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

ROOT = Path(__file__).resolve().parents[2]
SAMPLES = ROOT / "tests/support/inputs/samples"
#: Tracebacks and connection files name this folder, so it is the same on every machine.
WORK = Path("/tmp/clusterkit-samples")  # noqa: S108
PASSWORD = "sample" * 4
#: The time of the first event in the history without a version.
START = 1_798_761_600.0
HOSTS = "".join(
    f"{group}: {{hosts: {{h1: }}}}\n" for group in ["brokers", "results", "workers", "schedulers", "monitors"]
)
SETTINGS = """\
# The shop's cluster.
celery_app: shop.celery:app
service_backend: systemd
queues: {default: {}, mail: {}}
"""


def target(folder: str, name: str) -> Path:
    (SAMPLES / folder).mkdir(parents=True, exist_ok=True)
    (SAMPLES / folder / name).unlink(missing_ok=True)
    return SAMPLES / folder / name


def copy_database(source: Path, destination: Path) -> None:
    with closing(sqlite3.connect(source)) as database, closing(sqlite3.connect(destination)) as copy:
        database.backup(copy)


def inventory(settings: str):
    from clusterkit.ops.inventory import loader

    directory = WORK / "deploy/clusters/shop"
    (directory / "group_vars").mkdir(parents=True)
    (directory / "hosts.yml").write_text(HOSTS)
    (directory / "group_vars/all.yml").write_text(settings)
    return loader.load("shop", WORK)


def write_backup(module, vault, cluster, definitions, path: Path) -> None:
    """Write what `backup.create` would for a broker with these ``definitions``, and a queue of the user's."""
    from clusterkit.ops.operations.schedule import ScheduleEntry

    vhost = definitions["queues"][0]["vhost"]
    definitions["queues"].append({"vhost": vhost, "name": "reports", "durable": True, "arguments": {}})
    files = (getattr(module, "files_in", None) or module._files)(cluster.directory)
    entry = ScheduleEntry("nightly", {"definition": '{"task": "shop.report"}'}, START)
    state, modes = module._state_files(cluster.state_dir), dict.fromkeys(files, 0o644)
    backup = module.Backup(cluster.name, datetime.now(UTC), files, state, definitions, (entry,), modes)
    path.write_bytes(vault.Vault(typed=PASSWORD).encrypt(backup.to_bytes()))


def backup_1() -> None:
    from clusterkit.ops.config import topology
    from clusterkit.ops.operations import backup
    from clusterkit.ops.state import pki, secrets, vault

    secrets._password = lambda: PASSWORD
    cluster = inventory(f"{SETTINGS}ports: {{flower_viewer: 6555, flower_admin: 6556}}\n")
    definitions = topology.definitions(cluster, secrets.of(cluster))
    authority = pki.ensure(pki.location(cluster), {"h1": pki.Identity(("h1",))}).ca
    target("backup-1", "ca.pem").write_text(authority)
    write_backup(backup, vault, cluster, definitions, target("backup-1", "shop.backup"))


def history_without_version_and_removed_keys() -> None:
    from clusterkit.runtime._history.writer import Writer

    from clusterkit.ops.config import apps, topology
    from clusterkit.ops.operations.recovery import backup
    from clusterkit.ops.state.credentials import keystore, secrets, vault

    def event(kind, task_id, at, **fields):
        return {"type": kind, "uuid": task_id, "timestamp": START + at, "hostname": "default@h1"} | fields

    def call(kind, task_id, at, **fields):
        known = {"name": "shop.pay", "queue": "default", "args": f"('{task_id}',)", "kwargs": "{}"}
        return event(kind, task_id, at, **known | {"published": START + at - 1} | fields)

    def start(task_id, at, **fields):
        return [call("task-received", task_id, at, **fields), event("task-started", task_id, at + 1)]

    writer = Writer(WORK / "history.sqlite3")
    with writer.database:
        writer.record(
            [
                event("worker-online", "", 0, release="0123456789ab"),
                *start("paid", 10, kwargs="{'password': 'sample'}"),
                event("task-succeeded", "paid", 13, runtime=2.0, result="'done'"),
                *start("failed", 20, parent_id="paid", root_id="paid"),
                event("task-retried", "failed", 22, exception="OSError('busy')", due=START + 29),
                *start("failed", 30, parent_id="failed", root_id="paid", retries=1),
                event("task-failed", "failed", 33, exception="KeyError('card')", traceback="Traceback: card"),
                call("task-received", "dead", 40),
                event("task-rejected", "dead", 41),
                call("task-sent", "delayed", 50, eta="2126-01-01T00:00:00+00:00"),
                *start("running", 60),
            ]
        )
        writer.add_gap(START + 2, START + 5, "the recorder's queue was full")
        writer.database.execute("UPDATE progress SET since = ?, until = ?", (START, START + 70))
    copy_database(WORK / "history.sqlite3", target("history-0", "history.sqlite3"))

    secrets._password = lambda: PASSWORD
    cluster = inventory(SETTINGS + REMOVED_KEYS)
    keystore._pushers[cluster.state_dir] = lambda: None  # in place of the hosts
    definitions = topology.definitions(cluster, secrets.of(cluster))
    definitions["vhosts"].append({"name": apps.vhost(cluster, "billing")})
    write_backup(backup, vault, cluster, definitions, target("backup-2", "removed-keys.backup"))


REMOVED_KEYS = """\
outbox: shop.db:engine
logs: https://collector.example.org:4318
apps: [{name: billing, results_port: 6400}]
"""


def deployed_cluster() -> None:
    """Deploy a local cluster, give it one of each kind of work, and save all that it stores."""
    from clusterkit.ops.inventory import loader
    from clusterkit.ops.queues import transport
    from clusterkit.ops.remote import session
    from clusterkit.ops.state.credentials import keystore, secrets

    def kit(*words: object) -> None:
        subprocess.run([sys.executable, "-m", "clusterkit", *map(str, words)], check=True)

    settings = WORK / "deploy/clusters/local/group_vars/all.yml"
    text = settings.read_text().replace(
        "port_base: 24000", f"port_base: {os.environ.get('TEST_PORT_BASE', '10000')}"
    )
    settings.write_text(f"{text}producers: [{{name: web, schedule: true, revoke: true}}]\n")
    secrets._password = lambda: PASSWORD
    cluster = loader.load("local", WORK)
    keystore.secrets = SimpleNamespace(token_hex=lambda _: PASSWORD)
    secrets.of(cluster)
    state = cluster.state_dir
    (WORK / "password").write_text(PASSWORD)
    try:
        kit("cluster", "up")
        kit("queue", "pause", "io", "--reason", "upgrade")
        with transport.connected(cluster) as connection, connection.channel() as channel:
            channel.queue_declare("sample")
            channel.queue_bind("sample", "celeryev", "task.#")
            work = [
                ROOT / "tests/support/clients/stored_work.py",
                state / "producers/web.json",
                "300",
                "send",
            ]
            ids = json.loads(subprocess.check_output([sys.executable, *work]))
            time.sleep(10)  # for the last events and the recorder
            events = []
            while message := channel.basic_get("sample", no_ack=True):
                body = json.loads(message.body)
                events += body if isinstance(body, list) else [body]
        target("events-1", "events.json").write_text(json.dumps(events, indent=1))
        target("contract-0.5.0", "ids.json").write_text(json.dumps(ids, indent=1))
        with session.store(cluster) as store:
            target("contract-0.5.0", "store.json").write_text(json.dumps(records(store), indent=1))
        kit("cluster", "backup", "local.backup", "--password-file", "password")
        shutil.copyfile("local.backup", target("backup-2", "local.backup"))
        for queue in ("io", "celery.failed", "celery.dead", "celery.delayed"):
            kit("queue", "dump", queue, queue)  # the audit log records this path
            shutil.copyfile(queue, target("dump-1", f"{queue}.jsonl"))
        copy_database(next(state.rglob("history.db")), target("history-2", "history.db"))
        for folder, names in {
            "cluster-file-1": ["producers/web.json"],
            "vault-1": ["vault.yml"],
            "audit-log-1": ["../local.audit.jsonl"],
            "state-1": ["releases.json", "deployed.json", "inventory-path"],
        }.items():
            for name in names:
                shutil.copyfile(state / name, target(folder, Path(name).name))
    finally:
        kit("cluster", "destroy", "--yes")


def records(store) -> dict[str, list]:
    """Return key -> [type, value] for the results, chords, pauses, revokes and schedule in ``store``."""
    readers = {
        "string": store.get,
        "hash": store.hgetall,
        "list": lambda key: store.lrange(key, 0, -1),
        "set": lambda key: sorted(store.smembers(key)),
        "zset": lambda key: dict(store.zrange(key, 0, -1, withscores=True)),
    }

    def text(value):
        if isinstance(value, dict):
            return {text(key): text(item) for key, item in value.items()}
        if isinstance(value, list):
            return [text(item) for item in value]
        return value.decode() if isinstance(value, bytes) else value

    wanted = ("celery-task", ":chords:", ":paused:", ":revoked", ":redbeat:", ":version")
    live = ("::lock", "::report")
    keys = [key for key in map(text, store.scan_iter()) if any(part in key for part in wanted)]
    kinds = {key: text(store.type(key)) for key in sorted(keys) if not key.endswith(live)}
    return {key: [kind, text(readers[kind](key))] for key, kind in kinds.items()}


def incidents() -> None:
    from clusterkit.runtime.monitor.catalogue import ENTRIES, Finding
    from clusterkit.runtime.monitor.flower.incidents import Incidents
    from clusterkit.runtime.remedies import Manual

    record = Incidents(target("incidents-1", "incidents.json"))
    down = Finding("worker node io@h1 is down", Manual(""), "io@h1", entry=ENTRIES["node-silent"])
    for seconds, findings in ((0, [down]), (70, [down]), (80, [])):
        record.note(findings, START + seconds)


#: The items of the sample job. A later release must compute the same digest for them.
JOB_CALLS = [(("tea",), {}), (("Zoë", 2.5), {"sizes": [1, None]}), ((), {})]


def job() -> None:
    from celery import Celery

    from clusterkit.runtime.contract import job_records
    from clusterkit.runtime.core.publish import jobs

    digest = jobs.digest(Celery(broker="memory://"), "shop.price", {}, JOB_CALLS)
    record = job_records.Job("prices", "shop.price", "451f6312-91f4-4c1e-8a55-", 3, digest, START)
    keys = {job_records.key(record.name): record.encode(), job_records.unconfirmed_key(record): "[[1, 3]]"}
    target("job-1", "store.json").write_text(json.dumps(keys, indent=1))


WRITERS = {
    "e44a898d": backup_1,
    "ff3ad10d": history_without_version_and_removed_keys,
    "2f0ffcdd": deployed_cluster,
    "fa7f23e5": incidents,
    "67013ac8": job,
}


def main(commits: list[str]) -> None:
    for commit in commits or WRITERS:
        WORK.mkdir()
        try:
            archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
            subprocess.run(["tar", "-x", "-C", WORK], input=archive, check=True)
            own = {"PYTHONPATH": str(WORK / "deploy"), "CLUSTERKIT_OPERATOR": "operator"}
            subprocess.run(
                [sys.executable, __file__, "--here", commit], cwd=WORK, env=os.environ | own, check=True
            )
        finally:
            shutil.rmtree(WORK)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--here"]:
        WRITERS[sys.argv[2]]()
    else:
        main(sys.argv[1:])
