"""The checks of the broker and the result store, on clusterkit's own servers.

integration/servers/test_preflight_of_providers.py has the same faults on existing servers, with restricted
logins.
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import topology
from clusterkit.ops.health import checks, facts
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.health.preflight import broker, probes
from clusterkit.ops.health.preflight import store as store_checks
from clusterkit.ops.health.preflight.report import Check
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import Broker
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT

MONTH = 28 * 86_400_000
EXPIRES = {"pattern": ".*", "definition": {"expires": MONTH}}


@contextlib.contextmanager
def having(live: LiveCluster, kind: str, body: dict[str, Any], name: str = "theirs") -> Iterator[None]:
    live.shared.api.request("PUT", f"{kind}/{live.name}/{name}", body)
    try:
        yield
    finally:
        live.shared.api.request("DELETE", f"{kind}/{live.name}/{name}")


def flaws(live: LiveCluster, *, probe: bool = False) -> list[Check]:
    return checks.of_servers(live.model, own=True, probe=probe).flaws


def test_probes_pass_and_leave_nothing_behind(live: LiveCluster) -> None:
    api = live.administrator()
    before = api.declared(), set(api.queues())
    report = checks.of_servers(live.model, own=True, probe=True)
    verdicts = {check.name: check.verdict for check in report.checks}
    assert verdicts.pop("quorum-queues") == "weaker", "the broker has one node"
    assert set(verdicts.values()) == {"holds"}, report
    assert {"delayed-tasks", "dead-letters", "message-size", "scripts", "no-eviction"} < verdicts.keys()
    assert api.declared()["policies"] == before[0]["policies"]
    assert {queue["name"] for queue in api.items(api.scoped("queues"), "name")} <= before[1]


@pytest.mark.parametrize(
    ("kind", "pattern", "priority", "definition", "verdict", "words"),
    [
        ("operator-policies", ".*", 0, {"expires": MONTH}, "refused", "`expires`"),
        ("operator-policies", "^cpu$", 0, {"message-ttl": MONTH}, "refused", "`message-ttl`"),
        ("operator-policies", "dead$", 0, {"delivery-limit": 50}, "refused", "listing failed tasks"),
        ("operator-policies", "^cpu$", 0, {"max-length": 5}, "weaker", "full sooner"),
        ("operator-policies", "failed$", 0, {"max-length": 5}, "weaker", "become dead letters"),
        ("operator-policies", "failed$", 0, {"max-length-bytes": 5}, "weaker", "become dead letters"),
        ("operator-policies", "^cpu$", 0, {"delivery-limit": 2}, "weaker", "dead-lettered sooner"),
        ("operator-policies", "^cpu$", 0, {"max-length": 10**9, "delivery-limit": 50}, "", ""),
        # These rank below clusterkit's policies, but the delay queues have none.
        ("policies", ".*", -1, {"expires": MONTH}, "refused", "for queue celery_delayed_0"),
        ("policies", ".*", -1, {"message-ttl": MONTH}, "refused", "`message-ttl`"),
        ("policies", ".*", -1, {"overflow": "drop-head"}, "refused", "`overflow`"),
        ("policies", ".*", -1, {"dead-letter-routing-key": "x"}, "refused", "may not reach"),
        ("policies", ".*", -1, {"overflow": "reject-publish"}, "", ""),
        ("policies", "^cpu$", -1, {"expires": MONTH}, "", ""),
        ("policies", "^cpu$", 0, {"overflow": "reject-publish"}, "refused", "outranks"),
        ("policies", ".*", 1, {"overflow": "reject-publish"}, "refused", "outranks"),
        ("policies", "^other$", 1, {"expires": MONTH}, "", ""),
    ],
    ids=str,
)
def test_judges_a_foreign_policy(  # noqa: PLR0913, PLR0917
    live: LiveCluster, kind: str, pattern: str, priority: int, definition: object, verdict: str, words: str
) -> None:
    # A queue's statistics name its last policy for 5 s, so each case has a name of its own.
    name = f"theirs{abs(hash((kind, pattern, priority, str(definition))))}"
    with having(live, kind, {"pattern": pattern, "priority": priority, "definition": definition}, name):
        found = flaws(live)
    assert [(check.verdict, words in check.what) for check in found] == [(verdict, True)] * bool(verdict)


@pytest.mark.parametrize(
    ("pattern", "priority", "verdicts"), [(".*", 0, ["refused"]), (".*", -1, []), ("^celery$", 1, [])]
)
def test_refuses_a_policy_that_replaces_the_route_of_due_tasks(
    live: LiveCluster, pattern: str, priority: int, verdicts: list[str]
) -> None:
    policy = {"pattern": pattern, "priority": priority, "definition": {"alternate-exchange": "lost"}}
    with having(live, "policies", policy | {"apply-to": "exchanges"}):
        assert [check.verdict for check in flaws(live)] == verdicts


def test_a_policy_that_applies_to_no_quorum_queue_is_harmless(live: LiveCluster) -> None:
    with having(live, "operator-policies", EXPIRES | {"apply-to": "classic_queues"}, "classic"):
        assert flaws(live) == []


def test_only_the_highest_policy_counts_unless_its_pattern_is_unreadable(live: LiveCluster) -> None:
    low = EXPIRES | {"name": "low", "priority": 0, "apply-to": "all"}
    for pattern, verdict in ((".*", "holds"), (r"^\Qother\E", "refused"), ("^[[:digit:]]", "refused")):
        high = low | {
            "name": "high",
            "priority": 1,
            "pattern": pattern,
            "definition": {"target-group-size": 3},
        }
        assert [policy.verdict for policy in broker.of_policies(live.model, "/", {}, [], [low, high])] == [
            verdict
        ]


def test_what_cannot_be_read_or_understood_is_unknown(live: LiveCluster) -> None:
    new = {"name": "new", "pattern": "", "priority": 0, "apply-to": "all", "definition": {"future": [1]}}
    assert [policy.verdict for policy in broker.of_policies(live.model, "/", {}, [], [new])] == ["unknown"]
    api = live.administrator()
    api.vhost = "missing"
    assert {check.verdict for check in broker.check(live.model, api, {}).checks} == {"unknown"}


def test_the_limit_on_queues_must_cover_the_budget(live: LiveCluster) -> None:
    needed = checks.of_servers(live.model, own=True).budget[0].needed
    with having(live, "vhost-limits", {"value": needed}, "max-queues"):
        found = [(flaw.name, flaw.verdict) for flaw in flaws(live, probe=True)]
        assert found == [("limits", "weaker"), ("quorum-queues", "weaker")]
    with having(live, "vhost-limits", {"value": needed - 1}, "max-queues"):
        assert [flaw.verdict for flaw in flaws(live, probe=True)] == ["refused"]
    with having(live, "vhost-limits", {"value": 5}, "max-connections"):
        assert [flaw.verdict for flaw in flaws(live)] == ["weaker"]


def test_a_reached_limit_on_connections_is_an_error_that_the_status_can_report(live: LiveCluster) -> None:
    app = session.operator_app(live.model)
    with (
        having(live, "vhost-limits", {"value": 0}, "max-connections"),
        pytest.raises(ClusterUnreachableError, match=r"connection limit \(0\) is reached"),
    ):
        facts.query_workers(app, 1, WAIT_TIMEOUT)


def test_refuses_a_broker_that_does_not_dead_letter(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = probes.Probes._receive

    def impatiently(self: probes.Probes, queue: str) -> str:
        if queue.endswith(".dead"):
            monkeypatch.setattr(probes, "TIMEOUT", 1)
        return receive(self, queue)

    monkeypatch.setattr(probes.Probes, "_receive", impatiently)
    override = {"pattern": f"^{topology.PROBE_PREFIX}", "priority": 2**16, "definition": {"max-length": 9}}
    with having(live, "policies", override):
        found = {flaw.name: flaw.verdict for flaw in flaws(live, probe=True)}
    assert (found["dead-letters"], found["message-size"]) == ("refused", "unknown")


def test_status_reports_what_is_set_later(live: LiveCluster) -> None:
    with (
        having(live, "operator-policies", EXPIRES, "later"),
        having(live, "policies", {"pattern": "^cpu$", "priority": 1, "definition": {"max-length": 9}}),
        having(live, "vhost-limits", {"value": 20}, "max-queues"),
        session.store(live.model) as store,
    ):
        store.execute_command("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "appendonly", "no")  # type: ignore[no-untyped-call]
        store.acl_setuser("operator", enabled=True, categories=["-@scripting"])
        try:
            found = checks.status_of(live.model, lambda: Hosts(()))
        finally:
            store.acl_setuser("operator", enabled=True, categories=["+@all"])
            store.execute_command("CONFIG", "SET", "maxmemory-policy", "noeviction", "appendonly", "yes")  # type: ignore[no-untyped-call]
    for what, fix in {
        "`expires`": f"rabbitmqctl clear_operator_policy -p {live.name} later",
        "outranks clusterkit's for queue cpu": "clusterkit up",
        "`max-queues` 20": "rabbitmqctl clear_vhost_limits",
        "volatile-lru": "valkey-cli config set maxmemory-policy noeviction",
        "no append-only file": "valkey-cli config set appendonly yes",
        "denies EVAL": "allow EVAL",
    }.items():
        assert [fix in problem for problem in found.problems if what in problem] == [True], (
            what,
            found.problems,
        )
        assert what not in str(found.blockers)


def test_reports_a_store_that_confirms_writes_before_they_are_on_disk(live: LiveCluster) -> None:
    existing = live.model.model_copy(update={"result_url": "redis://store"})
    opted_out = live.model.model_copy(update={"valkey_settings": {"appendfsync": "everysec"}})
    with session.store(live.model) as store:

        def verdicts() -> list[str]:
            reports = (
                store_checks.check(model, store, 0, doctor=True)
                for model in (existing, live.model, opted_out)
            )
            return [
                check.verdict
                for report in reports
                for check in report.checks
                if check.name == "store-restart"
            ]

        assert verdicts() == ["holds"] * 3
        store.config_set("appendfsync", "everysec")
        try:
            assert verdicts() == ["weaker", "weaker", "holds"]
            store.acl_setuser("operator", enabled=True, commands=["-config"])
            assert verdicts() == ["unknown"] * 3
        finally:
            store.acl_setuser("operator", enabled=True, categories=["+@all"])
            store.config_set("appendfsync", "always")


def test_refuses_lavinmq() -> None:
    """No package of LavinMQ is available, so a stub gives the `/api/overview` of its source code."""

    class Overview(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"lavinmq_version": "2.9.0", "product_name": "LavinMQ"}).encode())

    with HTTPServer(("127.0.0.1", 0), Overview) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        with pytest.raises(PreflightError, match="is LavinMQ"):
            Broker([f"http://127.0.0.1:{server.server_port}"], "user", "password").version()
