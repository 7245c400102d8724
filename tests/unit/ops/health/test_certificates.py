"""Certificate expiry: status problems, and renewal by a timer."""

from __future__ import annotations

import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import pytest
from cryptography import x509

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.health import certificates
from clusterkit.ops.health.certificates import Certificates, ServedCertificate, due
from clusterkit.ops.inventory import loader
from clusterkit.ops.state.credentials import pki
from clusterkit.ops.state.credentials.pki import DUE_BEFORE, RENEW_BEFORE, Identity, Pki
from clusterkit.ops.state.credentials.vault import VAULT_VARIABLE
from clusterkit.runtime.monitor.catalogue import Facts, Finding, diagnose
from clusterkit.runtime.monitor.catalogue.observations import Services, ServiceStatus
from clusterkit.runtime.monitor.catalogue.setup import Setup
from tests.support.inputs import vaults

ROOT: Final = Path(__file__).resolve().parents[4]
NOW: Final = datetime(2026, 5, 1, 12, tzinfo=UTC)
DAY: Final = timedelta(days=1)
WEEK: Final = timedelta(days=7)
IDENTITIES: Final = {name: Identity((name,), ("127.0.0.1",)) for name in ("h1", "h2", "h3")}
ROTATE: Final = "clusterkit tls renew --cluster lab"


@pytest.fixture(autouse=True)
def no_vault_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VAULT_VARIABLE, raising=False)


def found(*shown: ServedCertificate, ca: timedelta = 3000 * DAY) -> Certificates:
    return Certificates(NOW + ca, shown, NOW)


def good_for(left: timedelta, host: str = "h1", server: str = "amqp") -> ServedCertificate:
    return ServedCertificate(host, server, NOW + left)


def kept(directory: Path, age: timedelta = timedelta()) -> Pki:
    """Return the stored certificates, issued ``age`` ago."""
    return vaults.certificates(directory / "pki", IDENTITIES, now=NOW - age)


def problems(served: Certificates) -> list[Finding]:
    return diagnose(Facts(Setup(option=tuple(ROTATE.split()[3:])), served.observed()))


def test_long_validity_is_no_problem() -> None:
    assert problems(found(good_for(RENEW_BEFORE))) == []


def test_reports_expiring_certificate_with_host_date_and_command() -> None:
    (problem,) = map(str, problems(found(good_for(45 * DAY), good_for(300 * DAY, "h2"))))
    assert problem == f"the certificate of h1 expires on 2026-06-15 12:00 UTC, in 45 days: {ROTATE}"


def test_reports_expired_certificate() -> None:
    (problem,) = map(str, problems(found(good_for(-3 * DAY))))
    assert problem == f"the certificate of h1 expired on 2026-04-28 12:00 UTC, 3 days ago: {ROTATE}"
    assert "in 5 hours" in str(problems(found(good_for(timedelta(hours=5)))))


def test_groups_hosts_with_the_same_expiry() -> None:
    (problem,) = map(str, problems(found(good_for(9 * DAY), good_for(9 * DAY, "h2"))))
    assert "of h1, h2 expires" in problem


def test_names_the_server_if_the_hosts_other_certificates_are_valid() -> None:
    (problem,) = map(str, problems(found(good_for(9 * DAY, server="sentinel"), good_for(300 * DAY))))
    assert "of h1 (sentinel) expires" in problem


def test_advises_rotating_an_expiring_ca() -> None:
    left = 30 * DAY
    ca, certificate = map(str, problems(found(good_for(left), ca=left)))
    assert ca.startswith("the certificate authority expires on 2026-05-31 12:00 UTC, in 30 days: ")
    assert all(problem.endswith("tls renew --new-ca --cluster lab") for problem in (ca, certificate))


def test_reports_certificate_from_an_untrusted_ca() -> None:
    (problem,) = map(str, problems(found(ServedCertificate("h2", "amqp", NOW + 300 * DAY, trusted=False))))
    assert problem == f"h2 presents a certificate from an untrusted CA: {ROTATE}"


def test_reports_a_running_server_that_ends_each_handshake_but_no_slow_or_closed_one() -> None:
    def findings(port: int, state: str = "running", timeout: float = 30) -> list[tuple[str, str]]:
        cluster = SimpleNamespace(listen_address=lambda _: "127.0.0.1")
        served = found(certificates._query(cluster, ("h1", "amqp", port), [], timeout))
        facts = Facts(served.observed(), Services((ServiceStatus("h1", "rabbitmq", state, 1, 1),)))
        return [(finding.id, finding.subject) for finding in diagnose(facts)]

    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as server:
        port = server.server_address[1]
        assert findings(port, timeout=0.05) == []
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        assert findings(port) == [("handshake-fails", "rabbitmq@h1")]
        assert findings(port, "stopped") == [("service-down", "rabbitmq@h1")]
        server.shutdown()
    assert findings(port) == []


def test_summary_has_earliest_expiry_and_unreachable_servers() -> None:
    unreachable = ServedCertificate("h3", "flower", error="timed out")
    line = found(good_for(100 * DAY), good_for(200 * DAY, "h2"), unreachable).line()
    assert line.startswith("valid until 2026-08-09 12:00 UTC (first to expire: h1); CA valid until ")
    assert line.endswith("; unreachable: h3 flower")
    assert "(all hosts)" in found(good_for(DAY), good_for(DAY, "h2")).line()


def test_json_has_every_server() -> None:
    result = found(
        good_for(100 * DAY + timedelta(hours=5)), ServedCertificate("h3", "flower", error="timed out")
    ).to_json()
    assert result["ca"]["days_left"] == 3000
    good, unreachable = result["hosts"]
    assert good == {
        "host": "h1",
        "server": "amqp",
        "expires": "2026-08-09T17:00:00+00:00",
        "days_left": 100,
        "trusted": True,
        "error": "",
    }
    assert (unreachable["expires"], unreachable["days_left"], unreachable["error"]) == (
        None,
        None,
        "timed out",
    )


def test_nothing_is_due_for_new_certificates(tmp_path: Path) -> None:
    result = due(found(good_for(200 * DAY), good_for(300 * DAY, "h2")), kept(tmp_path))
    assert not result
    assert result.line() == (
        "nothing is due; first to expire: the certificate of h1, on 2026-11-17 12:00 UTC, in 200 days"
    )


@pytest.mark.parametrize(("left", "hosts"), [(DUE_BEFORE, ()), (DUE_BEFORE - DAY, ("h1",)), (-DAY, ("h1",))])
def test_hosts_with_expiring_certificates_are_due(
    tmp_path: Path, left: timedelta, hosts: tuple[str, ...]
) -> None:
    result = due(found(good_for(left), good_for(300 * DAY, "h2")), kept(tmp_path))
    assert (result.hosts, result.ca) == (hosts, False)


def test_a_weekly_timer_renews_before_anything_is_a_problem() -> None:
    assert DUE_BEFORE - RENEW_BEFORE >= 4 * WEEK, "also when it fails three times"


def test_due_considers_served_and_stored_certificates(tmp_path: Path) -> None:
    old = kept(tmp_path, age=pki.CERTIFICATE_LIFETIME - 80 * DAY)
    unreachable = ServedCertificate("h2", "amqp", error="timed out")
    assert due(found(good_for(300 * DAY), unreachable), old).hosts == ("h1", "h2")


def test_certificates_that_are_deployed_nowhere_are_not_due(tmp_path: Path) -> None:
    old = kept(tmp_path, age=pki.CERTIFICATE_LIFETIME - 80 * DAY)
    assert "h3" not in due(found(good_for(300 * DAY)), old).hosts


def test_host_that_missed_a_rotation_is_due(tmp_path: Path) -> None:
    untrusted = ServedCertificate("h2", "amqp", NOW + 300 * DAY, trusted=False)
    assert due(found(good_for(300 * DAY), untrusted), kept(tmp_path)).hosts == ("h2",)


@pytest.mark.parametrize("left", [80 * DAY, -DAY], ids=["soon", "already"])
def test_expiring_ca_is_due_with_all_certificates(tmp_path: Path, left: timedelta) -> None:
    result = due(found(good_for(300 * DAY)), kept(tmp_path, age=pki.CA_LIFETIME - left))
    assert result.ca
    assert result.line() == "due: the certificate authority and every certificate"


def test_unfinished_ca_rotation_is_due(tmp_path: Path) -> None:
    kept(tmp_path)
    started = pki.rotate(vaults.cluster_in(tmp_path / "pki"), IDENTITIES, ca=True, now=NOW)
    assert due(found(good_for(300 * DAY)), started).ca


def test_only_the_hosts_that_are_due_get_another_certificate(tmp_path: Path) -> None:
    before = kept(tmp_path)
    after = pki.renew(vaults.cluster_in(tmp_path / "pki"), IDENTITIES, ("h2",), now=NOW + DAY)
    assert [name for name in IDENTITIES if before.hosts[name] != after.hosts[name]] == ["h2"]
    assert pki.stored(vaults.cluster_in(tmp_path / "pki")) == after


def test_reading_expired_certificates_changes_nothing(tmp_path: Path) -> None:
    kept(tmp_path, age=pki.CA_LIFETIME + DAY)
    files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert pki.stored(vaults.cluster_in(tmp_path / "pki")).ca_expiry < NOW
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == files
    with pytest.raises(PreflightError, match="does not exist yet"):
        pki.stored(vaults.cluster_in(tmp_path / "other"))


def test_a_private_cluster_has_no_certificates() -> None:
    local = loader.load("local", ROOT)
    assert certificates.check(local) is None
    with pytest.raises(PreflightError, match="private to this machine"):
        certificates.due_of(local)


Serve = Callable[[pki.Certificate], int]


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Serve]:
    """Serve a certificate over TLS until the end of the test; return the port."""
    listeners: list[socket.socket] = []

    def start(certificate: pki.Certificate) -> int:
        file = tmp_path / "served.pem"
        file.write_text(certificate.certificate + certificate.key)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(file)
        listeners.append(socket.create_server(("127.0.0.1", 0)))

        def answer() -> None:
            while True:
                try:
                    context.wrap_socket(listeners[0].accept()[0], server_side=True).close()
                except OSError:
                    if listeners[0].fileno() < 0:
                        return

        threading.Thread(target=answer, daemon=True).start()
        return int(listeners[0].getsockname()[1])

    yield start
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()


@pytest.mark.parametrize("left", [300 * DAY, -2 * DAY], ids=["valid", "expired"])
def test_fetches_the_certificate_that_a_server_presents(
    tmp_path: Path, serve: Serve, left: timedelta
) -> None:
    today = datetime.now(UTC).replace(microsecond=0)
    made = vaults.certificates(tmp_path / "pki", IDENTITIES, now=today - pki.CERTIFICATE_LIFETIME + left)
    seen = certificates._presented("127.0.0.1", serve(made.hosts["h1"]), 60)
    assert seen.not_valid_after_utc == today + left
    other = vaults.certificates(tmp_path / "other", IDENTITIES)
    cas = [x509.load_pem_x509_certificate(identity.ca.encode()) for identity in (made, other)]
    assert [certificates._issued(seen, ca) for ca in cas] == [True, False]


def test_queries_every_reachable_server() -> None:
    example = loader.load("example", ROOT)
    queried = {(host, name) for host, name, _ in certificates.servers(example)}
    assert {(host, "amqp") for host in example.group("brokers")} <= queried
    assert {(host, "sentinel") for host in example.group("results")} <= queried
    assert {(host, "flower") for host in example.group("monitors")} <= queried
    assert not {host for host, _ in queried} - {
        host for group in ("brokers", "results", "monitors") for host in example.group(group)
    }
