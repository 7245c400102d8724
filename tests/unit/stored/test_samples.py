"""Every version of every stored format opens, and a newer one is left alone."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import sqlite3

import kombu
import pytest
import yaml
from redbeat.decoder import RedBeatJSONDecoder

from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import schedule
from clusterkit.ops.operations.recovery import backup, restoration
from clusterkit.ops.queues import dead_letters, dump, files
from clusterkit.ops.remote import session
from clusterkit.ops.state import audit, identity
from clusterkit.ops.state.credentials import keystore, secrets
from clusterkit.ops.state.credentials.vault import Vault, write_private
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import deployed
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract import chord_records, formats
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.formats import NewerFormatError
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.errors import DeadLetterError
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.history.queries import Filter, History, HistoryError
from clusterkit.runtime.monitor.history.recorder import Recorder
from clusterkit.runtime.monitor.queues.dead_message import DEAD, FAILURES, Selection
from tests.support.harness import ROOT, eventually
from tests.support.inputs.task_events import record
from tests.tools.samples import PASSWORD
from tests.unit.stored.conftest import SAMPLES

FORMATS = [value for value in vars(formats).values() if isinstance(value, formats.Format)]
IDS = json.loads((SAMPLES / "contract-0.5.0/ids.json").read_text())
VAULT = Vault(typed=PASSWORD)
UPGRADE = r"(?s)format 99.*upgrade clusterkit"


@pytest.fixture
def cluster(tmp_path):
    """The cluster `local` of an empty project."""
    shutil.copytree(ROOT / "deploy/clusters/local", tmp_path / "deploy/clusters/local")
    (tmp_path / "tasks").mkdir()
    loaded = loader.load("local", tmp_path)
    loaded.state_dir.mkdir(parents=True)
    return loaded


@pytest.mark.parametrize("kind", FORMATS, ids=lambda kind: kind.name)
def test_the_current_version_has_a_sample(kind):
    folder = SAMPLES / f"{kind.name.replace(' ', '-')}-{kind.version}"
    assert folder.is_dir(), "add a sample with tests/tools/samples.py, and a test that opens it"


def test_every_sample_has_a_test():
    tests = "".join(path.read_text() for path in (ROOT / "tests/unit/stored").glob("test_*.py"))
    assert set(re.findall(r'\bsample\("([^"]+)"', tests)) == {folder.name for folder in SAMPLES.iterdir()}


def test_the_reference_has_the_current_versions():
    rows = re.findall(r"(?m)^\|[^|]+\| ([\d.]+)", (ROOT / "docs/reference/formats.md").read_text())
    assert rows == [str(kind.version) for kind in FORMATS]


def test_versions_compare_as_numbers():
    formats.Format("contract", "0.10.0").check("0.9.0", "the store")
    with pytest.raises(NewerFormatError):
        formats.Format("contract", "0.9.0").check("0.10.0", "the store")


def assert_has_the_work(history):
    finished, failed, dead = (history.task(IDS[name]) for name in ("finished", "failed", "dead"))
    assert (finished.state, finished.result) == ("SUCCESS", "{'text': 'Zoë', 'numbers': [1, 2.5]}")
    assert (failed.state, failed.error) == ("FAILURE", "RuntimeError('out of stock')")
    assert "in fail" in failed.traceback
    (attempt,) = failed.attempts
    assert attempt.node == "default@localhost"
    assert attempt.cpu is not None, "only the event's field `attempt` has this value"
    assert dead.attempts[-1].dead
    assert [link.id for link in history.task(IDS["header"]).links][-1] == IDS["chord"]
    assert IDS["failed"] in [task.id for task in history.search(Filter(text="stock"))]


def test_opens_the_history(sample):
    history = record(sample("history-2") / "history.db")
    assert_has_the_work(history)


def test_records_the_events(sample, tmp_path):
    events = json.loads((sample("events-1") / "events.json").read_text())
    assert_has_the_work(record(tmp_path / "history.db", events))


def test_leaves_a_newer_history_alone(sample):
    path = sample("history-2") / "history.db"
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA user_version = 99")
    before = path.read_bytes()
    with pytest.raises(HistoryError, match=UPGRADE):
        History(path).task(IDS["failed"])
    recorder = Recorder(
        kombu.Connection("memory://"), path, days=7, max_mib=32, reserve_mib=0, arguments=True
    )
    recorder.start()
    try:
        eventually(lambda: re.search(UPGRADE, recorder.problem()), what="the recorder reports the file")
    finally:
        recorder.stopping.set()
        recorder.join()
    assert [file.read_bytes() for file in path.parent.glob("*.db")] == [before]
    assert not path.with_suffix(".damaged").exists()


def test_opens_the_cluster_file_unless_it_is_newer(sample):
    path = sample("cluster-file-1") / "web.json"
    file, content = ClusterFile.load(path), json.loads(path.read_text())
    assert file.to_json().items() >= content.items()
    del content["format"]
    path.write_text(json.dumps(content))
    assert ClusterFile.load(path) == file
    path.write_text(json.dumps({"format": 99}))
    with pytest.raises(NewerFormatError, match=UPGRADE):
        ClusterFile.load(path)


def test_opens_the_state_and_declares_its_format(sample, cluster):
    sample("state-1", cluster.state_dir)
    identity.claim(cluster, state_only=True)
    current = Record.load(cluster).current
    assert (current.who, current.source, current.tasks["tasks.crawl.crawl"]) == ("operator", "tasks", "io")
    assert deployed.load(cluster).logins == {"admin": "administrator", "viewer": "viewer"}
    declared = json.loads((cluster.state_dir / identity.FORMATS_FILE).read_text())
    assert declared == {"state": formats.STATE.version, "contract": formats.CONTRACT.version}


@pytest.mark.parametrize("declared", ['{"state": 99}', '{"contract": "99.0.0"}'])
def test_leaves_a_newer_cluster_alone(cluster, declared):
    path = cluster.state_dir / identity.FORMATS_FILE
    path.write_text(declared)
    with pytest.raises(NewerFormatError, match=UPGRADE), cluster_lock(cluster):
        pytest.fail("the command may change the cluster")
    assert path.read_text() == declared


def test_opens_the_vault_unless_it_is_newer(sample, cluster):
    path = sample("vault-1", cluster.state_dir) / "vault.yml"
    write_private(cluster.state_dir / keystore.PASSWORD_FILE, PASSWORD.encode())
    found = secrets.of(cluster)
    assert {found.broker["worker"], found.results["producer"], found.erlang_cookie} == {PASSWORD}
    assert found.scope.vhost == "local"
    path.write_bytes(newer := VAULT.encrypt(b"format: 99\n"))
    with pytest.raises(NewerFormatError, match=UPGRADE):
        secrets.of(cluster)
    assert path.read_bytes() == newer


def test_a_new_vault_declares_its_format(cluster):
    secrets.of(cluster)
    path = keystore.path_of(cluster)
    plain = keystore.saved_password(cluster).decrypt(path.read_bytes(), path)
    assert yaml.safe_load(plain)["format"] == formats.VAULT.version


def test_opens_the_audit_log_unless_it_is_newer(sample, cluster):
    sample("audit-log-1", audit.path(cluster).parent)
    first, second, *_ = entries = audit.entries(cluster, 0)
    assert (first.command, first.outcome, first.hosts) == ("cluster up", "ok", ["localhost"])
    assert (second.command, second.who) == ("queue pause io --reason upgrade", "operator")
    audit.write(cluster, first)
    assert audit.entries(cluster, 0) == [*entries, first]
    written = json.loads(audit.lines(cluster)[-1])
    assert written["format"] == formats.AUDIT_LOG.version

    newer = json.dumps(written | {"format": 99})
    audit.merge(cluster, [newer])
    assert newer not in audit.lines(cluster)
    audit.path(cluster).write_text(f"{newer}\n")
    with pytest.raises(NewerFormatError, match=UPGRADE):
        audit.entries(cluster, 0)


def test_opens_the_backup_unless_it_is_newer(sample, cluster):
    path = sample("backup-2") / "local.backup"
    found = backup.read(path, VAULT)
    assert backup.Backup.from_bytes(found.to_bytes(), path) == found
    assert [entry.name for entry in found.schedule] == ["echo-every-minute", "remind"]
    assert [(pause.queue, pause.reason) for pause in found.paused] == [("io", "upgrade")]
    assert (list(found.revoked), found.removed) == ([IDS["revoked"]], ())
    assert [producer.name for producer in restoration.load_cluster(found, cluster.root).producers] == ["web"]
    path.write_bytes(VAULT.encrypt(b'{"format": "clusterkit backup 99"}'))
    with pytest.raises(NewerFormatError, match=UPGRADE):
        backup.read(path, VAULT)


def test_refuses_a_newer_dump(tmp_path):
    (path := tmp_path / "dump").write_text('{"format": "clusterkit messages 99"}\n')
    with pytest.raises(NewerFormatError, match=UPGRADE):
        files.check(path)


def test_loads_the_dumps(sample, live):
    folder = sample("dump-1")
    loaded = {path.stem: dump.load(live.model, path, "", print).now for path in sorted(folder.iterdir())}
    assert loaded == {"celery.dead": 1, "celery.delayed": 1, "celery.failed": 1, "io": 4}
    ((_, failed),) = dead_letters.read(live.model, Selection(source=FAILURES), print)
    assert (failed.name, failed.error) == (IDS["failed"], "RuntimeError('out of stock')")
    assert "in fail" in failed.traceback
    ((_, dead),) = dead_letters.read(live.model, Selection(source=DEAD), print)
    assert (dead.name, dead.task) == (IDS["dead"], "tasks.nobody.knows")


def test_reads_the_records_of_the_result_store(sample, live, tmp_path):
    stored = json.loads((sample("contract-0.5.0") / "store.json").read_text())
    with session.store(live.model) as store:
        writers = {
            "string": store.set,
            "hash": lambda key, value: store.hset(key, mapping=value),
            "set": lambda key, value: store.sadd(key, *value),
            "zset": store.zadd,
        }
        for key, (kind, value) in stored.items():
            writers[kind](key, value)
        (group,) = stored[chord_records.INDEX][1]
        assert IDS["chord"] in chord_records.Record.parse(store.get(chord_records.key(group))).body
        assert paused_queues.read(store, ["io"])["io"].reason == "upgrade"
        failed = task_info.describe(store, live.file("operator"), IDS["failed"])
        assert (failed["state"], failed["args"]) == ("FAILURE", "('out of stock',)")
        history = record(tmp_path / "history.db", gaps=[(1, 2, "clusterkit was upgraded")])
        waiting = task_info.describe(store, live.file("operator"), IDS["waiting"], history)
        assert waiting["notes"][-1].endswith("gap in the history: clusterkit was upgraded.")
    with backup.result_store(live.model) as store:
        _, remind = schedule.read(store)
    definition = json.loads(remind.fields["definition"], cls=RedBeatJSONDecoder)
    assert (definition["args"], definition["schedule"].seconds) == (["changed"], 86_400)
    app = live.producer()
    assert app.AsyncResult(IDS["finished"]).result == {"text": "Zoë", "numbers": [1, 2.5]}
    assert repr(app.AsyncResult(IDS["failed"]).result) == "RuntimeError('out of stock')"
    assert type(app.AsyncResult(IDS["dead"]).result) is DeadLetterError
