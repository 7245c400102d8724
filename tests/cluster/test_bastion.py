"""The life of a cluster whose operator reaches only a bastion's SSH port. The tests run in order."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from tests.support.commands.execchecks import Exec
from tests.support.harness import BIN, ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab import bastion, labapp
from tests.support.lab.bastion import Operator
from tests.support.lab.labcluster import LAB, new_lab

pytestmark = [pytest.mark.long, pytest.mark.alone]
BROWSE = """
import sys
from tests.support.clients import browser
with browser.opened(sys.argv[1], "admin", sys.argv[2]) as page:
    page.goto("queues")
    page.get_by_role("button", name="Pause io").click()
    page.get_by_label("Reason").fill("through the bastion")
    browser.confirm(page, "Pause")
"""
_LOAD = """
import pathlib, socket, sys
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote import page_proxy, reachability
cluster = loader.load(sys.argv[1], pathlib.Path(sys.argv[2]))
"""
WRONG_CA = f"""{_LOAD}
import certifi, threading
from clusterkit.ops.config import urls
reachability.check(cluster)
listener, sys.stderr = socket.create_server(("127.0.0.1", 0)), sys.stdout
arguments = listener, urls.monitors(cluster), certifi.where()
threading.Thread(target=page_proxy.serve, args=arguments, daemon=True).start()
assert not socket.create_connection(listener.getsockname()).recv(1)
"""
PRIVATE_NAME = f"""{_LOAD}
import ssl
from clusterkit.ops.inventory.model.existing import Existing
name, port = cluster.internal_name("brokers"), cluster.ports.amqp
servers = Existing(broker_url="amqps://user:password@%s:%d/vhost" % (name, port))
reachability.register(cluster.model_copy(update=dict(existing=servers)))
print(ssl.get_server_certificate((name, port), ca_certs=cluster.state_dir / "ca.pem"))
"""
TASK_ID = re.compile(r"[0-9a-f-]{36}")


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    with (
        new_lab(f"{LAB}-bastion", 3) as lab,
        bastion.operator(lab, tmp_path_factory.mktemp("ssh")) as operator,
    ):
        labapp.create(lab)
        labapp.write_settings(lab)
        yield operator
        shutil.rmtree(ROOT / labapp.source(lab))


def test_up_refuses_hosts_that_forbid_forwarding(operator: Operator) -> None:
    with bastion.without_forwarding(operator.lab, "h1"), bastion.without_forwarding(operator.lab, "h3"):
        error = operator.run("cluster", "up", code=4).stderr.partition("forbids TCP forwarding")[2]
    assert set(re.findall(r"(h\d): ", error)) == {"h1", "h3"}
    assert "AllowTcpForwarding" in error
    assert "operator_networks" in error
    operator.lab.on("h1", f"test ! -e {operator.lab.model.home}")


def test_first_up_does_not_admit_the_bastion(operator: Operator) -> None:
    operator.run("cluster", "up")
    operator.healthy()
    model = operator.lab.model
    connect = f"timeout 2 bash -c ': </dev/tcp/{model.hosts['h1'].address}/{model.ports.amqp}'"
    operator.lab.on(bastion.HOST, connect, code=124)


def exec_of(operator: Operator) -> Exec:
    words = [*operator.enter, str(BIN / "clusterkit"), "exec", "--cluster", str(operator.lab.directory), "--"]
    return Exec(words, operator.environment)


@pytest.mark.parametrize("check", [Exec.check_streams, Exec.check_signals, Exec.check_terminal])
def test_exec_is_like_a_local_command(operator: Operator, check: Callable[[Exec], None]) -> None:
    check(exec_of(operator))


def test_exec_hangs_up_after_a_lost_connection(operator: Operator) -> None:
    script = "trap 'touch /tmp/hung-up; exit' HUP; echo $LAB_SECRET; sleep 600 & wait"
    with exec_of(operator).started("sh", "-c", script, stderr=subprocess.PIPE) as running:
        assert running.stdout
        assert running.stdout.readline() == "hunter2-of-the-lab\n"
        operator.lab.on("h1", "grep -ls 'hunter[2]' /proc/[0-9]*/cmdline | grep .", code=1)
        (ssh,) = (
            child for child in psutil.Process(running.pid).children() if "hung-up" in child.cmdline()[-1]
        )
        ssh.children()[0].kill()  # the connection to the bastion
        assert "may still run" in running.communicate(timeout=WAIT_TIMEOUT)[1]
        assert running.returncode == 255
    eventually(
        lambda: not operator.lab.on("h1", "test -e /tmp/hung-up || echo no"), what="the command's SIGHUP"
    )
    operator.lab.on("h1", "journalctl --merge | grep 'hunter[2]'", code=1)


def test_a_killed_exec_hangs_up_and_is_in_the_hosts_audit_log(operator: Operator) -> None:
    exec_of(operator).check_killed()
    operator.lab.on("h1", "grep 'sleep 6000.*started' /var/lib/clusterkit-state/*/audit.jsonl")
    running = "grep -lsxz '600[0]' /proc/[0-9]*/cmdline || true"
    eventually(lambda: not operator.lab.on("h1", running), what="the command has exited")


def test_exec_outlasts_two_releases_that_prune_older_ones(operator: Operator) -> None:
    lab, releases = operator.lab, f"{operator.lab.model.home}/releases"
    late = "print(flush=True); input(); import ledger.app, tasks.hello; print(ledger.app.__file__)"
    with exec_of(operator).started("env", "python", "-c", late) as running:
        assert running.stdout
        assert running.stdout.readline() == "\n"
        first = lab.on("h1", f"readlink {releases}/current").strip()
        # The release is now the oldest of many, and the next oldest shows that pruning has reached it.
        lab.on("h1", f"cd {releases}; mkdir $(seq 20); touch -d '2 days ago' {first}; touch -d yesterday 1")
        for version in ("two", "three"):
            labapp.new_version(lab, version, "@app.task(name='added')\ndef added(): return 42")
            operator.run("cluster", "release")
        lab.on("h1", f"cd {releases}; test ! -e 1 && test $(readlink current) != {first}")
        assert running.communicate("\n", WAIT_TIMEOUT)[0].startswith(f"{releases}/{first}/")
        assert running.returncode == 0
    assert operator.run("submit", "added").stdout.strip() == "42"
    entry = json.loads(operator.run("cluster", "audit", "--json").stdout)[-3]  # it began before the releases
    assert (entry["command"].split()[0], entry["outcome"], entry["hosts"]) == ("exec", "ok", ["h1"])


def test_failed_retry(operator: Operator) -> None:
    task_id = TASK_ID.findall(operator.run("submit", "tasks.probes.fail", "--no-wait").stdout)[0]
    eventually(lambda: task_id in operator.run("failed", "list", "--json").stdout, what="the task has failed")
    assert json.loads(operator.run("failed", "retry", task_id, "--json").stdout)["retried"] == 1


def test_task_stack(operator: Operator) -> None:
    task_id = TASK_ID.findall(operator.run("submit", "tasks.probes.sleep", "[90]", "--no-wait").stdout)[0]
    eventually(
        lambda: "probes.py" in operator.run("task", "stack", task_id, code=None).stdout, what="a stack"
    )


def test_backup(operator: Operator, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("of the backup\n")
    done = operator.run("cluster", "backup", f"{tmp_path}/backup", "--password-file", f"{tmp_path}/password")
    assert "warning" not in done.stderr
    assert (tmp_path / "backup").stat().st_size


def test_flower_in_a_browser(operator: Operator) -> None:
    with operator.flower() as (url, password):
        operator.python(BROWSE, url, password)
    assert "paused" in operator.run("queue", "list").stdout
    operator.run("queue", "resume", "io")


def test_flower_refuses_a_certificate_of_another_ca(operator: Operator) -> None:
    assert "CERTIFICATE_VERIFY_FAILED" in operator.python(WRONG_CA, operator.lab.name, str(ROOT))


def test_reaches_an_existing_server_whose_name_only_the_hosts_resolve(operator: Operator) -> None:
    assert "BEGIN CERTIFICATE" in operator.python(PRIVATE_NAME, operator.lab.name, str(ROOT))


def test_follows_a_store_failover_past_a_dead_first_host(operator: Operator) -> None:
    assert master(operator) == "h1"
    with operator.lab.stopped("h1"):
        eventually(lambda: master(operator) in {"h2", "h3"}, what="the status shows a new master")
        assert operator.run("submit", "tasks.hello.add", "[1, 2]").stdout.strip() == "3"
    operator.healthy()


def master(operator: Operator) -> str:
    return str(operator.status()["store_master"])


def test_names_a_dead_bastion(operator: Operator) -> None:
    with operator.lab.stopped(bastion.HOST):
        for command in ("status", "up"):
            error = operator.run("cluster", command, code=4).stderr.partition("error")[2]
            assert "the bastion (ProxyJump or ProxyCommand)" in error
