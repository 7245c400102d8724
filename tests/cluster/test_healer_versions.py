"""The healer's Erlang code works on the RabbitMQ of each supported Debian: 3.10, 4.0 and 4.3.

`unit/ansible/test_heal.py` has the same for the version of a local cluster.
"""

from __future__ import annotations

import re
import runpy
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import amqp
import pytest

from clusterkit.ops.build import images
from clusterkit.runtime.monitor import broker_phase, quorum_members
from clusterkit.runtime.monitor.broker_phase import Phase, Report
from clusterkit.runtime.monitor.queues import statistics
from clusterkit.runtime.monitor.rabbitmq_api import HttpApi
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LAB, MEASUREMENTS, needs_docker

pytestmark = [pytest.mark.long, pytest.mark.alone]
_DOCKERFILE = """\
FROM {base}
RUN printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d \\
 && apt-get update && apt-get install --yes --no-install-recommends rabbitmq-server \\
 && echo '[rabbitmq_management].' >/etc/rabbitmq/enabled_plugins \\
 && printf 'default_user = test\\ndefault_pass = test\\n' >/etc/rabbitmq/rabbitmq.conf
USER rabbitmq
CMD ["/usr/lib/rabbitmq/bin/rabbitmq-server"]
"""
_FORWARDING = {
    "x-queue-type": "quorum",
    "x-overflow": "reject-publish",
    "x-dead-letter-exchange": "amq.topic",
    "x-dead-letter-strategy": "at-least-once",
}


@dataclass
class Node:
    """A broker in a container."""

    container: str
    address: str
    api: HttpApi

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        arguments = ["docker", "exec", self.container, *command]
        return subprocess.run(arguments, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False)

    def evaluate(self, expression: str) -> str:
        done = self.run("/usr/lib/rabbitmq/bin/rabbitmqctl", "--quiet", "eval", expression)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def accepts(self, port: int) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.address, port)) == 0


@pytest.fixture(params=images.RELEASES)
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    needs_docker()
    tag = f"clusterkit-test-rabbitmq:{request.param}"
    dockerfile = _DOCKERFILE.format(base=images.ensure_base(request.param, lambda _: None))
    images.docker("build", "--quiet", "--tag", tag, "-", stdin=dockerfile, deadline=images.BUILD_DEADLINE)
    name = images.docker(
        "run", "--detach", "--rm", "--init", f"--name=clusterkit-{LAB}-rabbitmq", tag
    ).strip()
    try:
        address = images.docker("exec", name, "hostname", "-i").split()[0]
        started = Node(
            name, address, HttpApi(f"http://{address}:15672", "test", "test", timeout=WAIT_TIMEOUT)
        )
        eventually(
            lambda: started.accepts(5672) and started.accepts(15672), what="the broker serves", every=1
        )
        yield started
    finally:
        subprocess.run(["docker", "rm", "--force", name], capture_output=True, check=False)


@pytest.fixture
def heal(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    folder = ROOT / "ansible/roles/rabbitmq/files"
    monkeypatch.syspath_prepend(folder)
    return runpy.run_path(str(folder / "heal.py"))


def missing_functions(node: Node, code: str) -> set[str]:
    """Return the functions that ``code`` names and ``node`` lacks. A `catch` would hide those."""
    calls = re.findall(r"\b([a-z]\w*):([a-z]\w*)[(/]", code) + re.findall(r"Ask\(([a-z]\w*), (\w+)", code)
    pairs = ", ".join(f"{{{module}, {function}}}" for module, function in set(calls))
    exists = "lists:keymember(F, 1, try M:module_info(exports) catch _:_ -> [] end)"
    printed = node.evaluate(f'[io:format("~s:~s~n", [M, F]) || {{M, F}} <- [{pairs}], not {exists}], ok.')
    return set(printed.split()[:-1])


def test_the_healers_calls_work(node: Node, heal: dict[str, Any]) -> None:
    version = node.api.request("GET", "overview")["rabbitmq_version"]
    names = ("_REACHABLE", "_RESUME_FORWARDING", "_REFUSE_CLIENTS")
    code = [*map(heal.get, names), broker_phase.QUERY, broker_phase.RESTART]
    # Khepri, which needs the watcher of the majority, exists from 3.13. Mnesia is gone in 4.3.
    has_khepri = heal["capabilities"].parts(version) >= (3, 13, 0)
    code += [heal["_SERVE_WITH_A_MAJORITY"]] if has_khepri else []
    is_mnesia = not heal["capabilities"].of(version).khepri
    code += [broker_phase.FORCE_LOAD] if is_mnesia else []
    code += [quorum_members._UNREGISTER] if heal["capabilities"].of(version).keeps_deleted_members else []
    only_khepri = set() if has_khepri else {"rabbit_nodes:list_members"}
    assert missing_functions(node, "\n".join(code)) <= only_khepri
    assert missing_functions(node, "rabbit:absent(") == {"rabbit:absent"}

    report = Report.parse(node.evaluate(broker_phase.QUERY))
    assert (report.phase, report.mnesia, report.members) == (Phase.SERVING, is_mnesia, {report.node})
    assert node.evaluate(heal["_REACHABLE"]) == "ok"
    if has_khepri:
        node.evaluate(heal["_SERVE_WITH_A_MAJORITY"].replace("SERVICE", "1"))
    node.evaluate(heal["_RESUME_FORWARDING"].replace("SERVICE", "1"))

    with amqp.Connection(node.address, "test", "test") as client:
        client.channel().queue_declare("delay", durable=True, auto_delete=False, arguments=_FORWARDING)
        workers = "supervisor:which_children(rabbit_fifo_dlx_sup)"
        stop = f"length([supervisor:terminate_child(rabbit_fifo_dlx_sup, P) || {{_, P, _, _}} <- {workers}])."
        eventually(lambda: node.evaluate(stop) == "1", what="the queue forwards", every=1)
        eventually(lambda: node.evaluate(f"length({workers}).") == "1", what="forwarding resumes", every=3)
        has_log = statistics.log_of(node.api.query, "/", "delay")[1] is not None
        MEASUREMENTS.append(f"RabbitMQ {version} {'shows' if has_log else 'hides'} a queue's log index")

        node.evaluate("gen_server:stop(rabbit_fifo_dlx_sup, shutdown, infinity).")
        marker = f"/var/lib/rabbitmq/{heal['NO_FORWARDING']}"
        eventually(lambda: not node.run("test", "-e", marker).returncode, what="it is reported", every=1)

        if is_mnesia:
            node.evaluate("mnesia:stop().")
            assert Report.parse(node.evaluate(broker_phase.QUERY)).phase is Phase.DATABASE_STOPPED
        if has_khepri:
            assert node.evaluate("is_pid(whereis(clusterkit_majority)).") == "true"
        node.evaluate(heal["_REFUSE_CLIENTS"])
        with pytest.raises(amqp.ConnectionForced, match="database has stopped"):
            client.drain_events(timeout=WAIT_TIMEOUT)
    assert not node.accepts(5672)
    node.evaluate(broker_phase.RESTART)
    eventually(lambda: node.run("true").returncode, what="the node has exited", every=1)
