"""Until when certificates are good, which of them are a problem, and which are due for a timer."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pytest
from cryptography import x509

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote import certificates
from clusterkit.ops.remote.certificates import Certificates, Shown, due
from clusterkit.ops.state import pki
from clusterkit.ops.state.pki import DUE_BEFORE, RENEW_BEFORE, Identity, Pki
from clusterkit.ops.state.vault import VAULT_VARIABLE

ROOT: Final = Path(__file__).resolve().parents[4]
NOW: Final = datetime(2026, 5, 1, 12, tzinfo=UTC)
DAY: Final = timedelta(days=1)
WEEK: Final = timedelta(days=7)
IDENTITIES: Final = {name: Identity((name,), ("127.0.0.1",)) for name in ("h1", "h2", "h3")}
ROTATE: Final = "make cluster-rotate CLUSTER=lab"


@pytest.fixture(autouse=True)
def no_vault_of_the_developers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VAULT_VARIABLE, raising=False)


def found(*shown: Shown, authority: timedelta = 3000 * DAY) -> Certificates:
    return Certificates(NOW + authority, shown, NOW, ROTATE)


def good_for(left: timedelta, host: str = "h1", server: str = "amqp") -> Shown:
    return Shown(host, server, NOW + left)


def kept(directory: Path, age: timedelta = timedelta()) -> Pki:
    """What the control machine has that made all certificates ``age`` ago."""
    return pki.ensure(directory / "pki", IDENTITIES, now=NOW - age)


def test_what_is_good_for_long_is_no_problem() -> None:
    assert found(good_for(RENEW_BEFORE)).problems() == []


def test_a_certificate_that_ends_soon_is_a_problem_with_host_date_days_and_command() -> None:
    (problem,) = found(good_for(45 * DAY), good_for(300 * DAY, "h2")).problems()
    assert problem == f"the certificate of h1 ends on 2026-06-15 12:00 UTC, in 45 days: {ROTATE}"


def test_one_that_has_ended_is_said_to_have() -> None:
    (problem,) = found(good_for(-3 * DAY)).problems()
    assert problem == f"the certificate of h1 ended on 2026-04-28 12:00 UTC, 3 days ago: {ROTATE}"
    assert "in 5 hours" in str(found(good_for(timedelta(hours=5))).problems())


def test_hosts_with_the_same_end_share_a_line() -> None:
    (problem,) = found(good_for(9 * DAY), good_for(9 * DAY, "h2")).problems()
    assert "of h1, h2 ends" in problem


def test_the_server_is_named_where_another_one_of_the_host_is_good() -> None:
    (problem,) = found(good_for(9 * DAY, server="sentinel"), good_for(300 * DAY)).problems()
    assert "of h1 (sentinel) ends" in problem


def test_an_authority_that_ends_is_what_has_to_be_replaced() -> None:
    left = 30 * DAY
    authority, certificate = found(good_for(left), authority=left).problems()
    assert authority.startswith("the certificate authority ends on 2026-05-31 12:00 UTC, in 30 days: ")
    assert all(problem.endswith(f"{ROTATE} AUTHORITY=1") for problem in (authority, certificate))


def test_a_certificate_of_another_authority_is_a_problem() -> None:
    (problem,) = found(Shown("h2", "amqp", NOW + 300 * DAY, trusted=False)).problems()
    assert problem == f"h2 shows a certificate of an authority that is not trusted: {ROTATE}"


def test_the_line_has_the_first_end_whose_it_is_and_what_was_not_seen() -> None:
    silent = Shown("h3", "flower", error="timed out")
    line = found(good_for(100 * DAY), good_for(200 * DAY, "h2"), silent).line()
    assert line.startswith("good until 2026-08-09 12:00 UTC (h1); the authority until ")
    assert line.endswith("; not seen: h3 flower")
    assert "(all hosts)" in found(good_for(DAY), good_for(DAY, "h2")).line()


def test_json_has_every_server() -> None:
    said = found(good_for(100 * DAY + timedelta(hours=5)), Shown("h3", "flower", error="timed out")).to_json()
    assert said["authority"]["days_left"] == 3000
    good, silent = said["hosts"]
    assert good == {
        "host": "h1",
        "server": "amqp",
        "good_until": "2026-08-09T17:00:00+00:00",
        "days_left": 100,
        "trusted": True,
        "error": "",
    }
    assert (silent["good_until"], silent["days_left"], silent["error"]) == (None, None, "timed out")


def test_nothing_is_due_at_first_and_the_line_has_the_next_end(tmp_path: Path) -> None:
    said = due(found(good_for(200 * DAY), good_for(300 * DAY, "h2")), kept(tmp_path))
    assert not said
    assert said.line() == (
        "nothing is due; first to end: the certificate of h1, on 2026-11-17 12:00 UTC, in 200 days"
    )


@pytest.mark.parametrize(("left", "hosts"), [(DUE_BEFORE, ()), (DUE_BEFORE - DAY, ("h1",)), (-DAY, ("h1",))])
def test_due_are_the_hosts_whose_certificates_end_soon(
    tmp_path: Path, left: timedelta, hosts: tuple[str, ...]
) -> None:
    said = due(found(good_for(left), good_for(300 * DAY, "h2")), kept(tmp_path))
    assert (said.hosts, said.authority) == (hosts, False)


def test_a_weekly_timer_renews_before_anything_is_a_problem() -> None:
    assert DUE_BEFORE - RENEW_BEFORE >= 4 * WEEK, "also when it fails three times"


def test_what_is_shown_counts_and_what_is_kept(tmp_path: Path) -> None:
    old = kept(tmp_path, age=pki.CERTIFICATE_LIFETIME - 80 * DAY)
    silent = Shown("h2", "amqp", error="timed out")
    assert due(found(good_for(300 * DAY), silent), old).hosts == ("h1", "h2")


def test_certificates_that_are_deployed_nowhere_are_not_due(tmp_path: Path) -> None:
    old = kept(tmp_path, age=pki.CERTIFICATE_LIFETIME - 80 * DAY)
    assert "h3" not in due(found(good_for(300 * DAY)), old).hosts


def test_a_host_that_a_rotation_did_not_reach_is_due(tmp_path: Path) -> None:
    stranger = Shown("h2", "amqp", NOW + 300 * DAY, trusted=False)
    assert due(found(good_for(300 * DAY), stranger), kept(tmp_path)).hosts == ("h2",)


@pytest.mark.parametrize("left", [80 * DAY, -DAY], ids=["soon", "already"])
def test_an_authority_that_ends_is_due_with_all_certificates(tmp_path: Path, left: timedelta) -> None:
    said = due(found(good_for(300 * DAY)), kept(tmp_path, age=pki.AUTHORITY_LIFETIME - left))
    assert said.authority
    assert said.line() == "due: the certificate authority, and with it every certificate"


def test_a_replacement_of_the_authority_is_gone_on_with(tmp_path: Path) -> None:
    kept(tmp_path)
    begun = pki.rotate(tmp_path / "pki", IDENTITIES, ca=True, now=NOW)
    assert due(found(good_for(300 * DAY)), begun).authority


def test_only_the_hosts_that_are_due_get_another_certificate(tmp_path: Path) -> None:
    before = kept(tmp_path)
    after = pki.renew(tmp_path / "pki", IDENTITIES, ("h2",), now=NOW + DAY)
    assert [name for name in IDENTITIES if before.hosts[name] != after.hosts[name]] == ["h2"]
    assert pki.stored(tmp_path / "pki") == after


def test_looking_at_what_is_kept_changes_nothing_also_when_all_has_ended(tmp_path: Path) -> None:
    kept(tmp_path, age=pki.AUTHORITY_LIFETIME + DAY)
    files = {path: path.read_bytes() for path in (tmp_path / "pki").iterdir()}
    assert pki.stored(tmp_path / "pki").authority_end < NOW
    assert {path: path.read_bytes() for path in (tmp_path / "pki").iterdir()} == files
    with pytest.raises(PreflightError, match="not there yet"):
        pki.stored(tmp_path / "other")


def test_a_private_cluster_has_no_certificates() -> None:
    local = loader.load("local", ROOT)
    assert certificates.look(local) is None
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


@pytest.mark.parametrize("left", [300 * DAY, -2 * DAY], ids=["good", "ended"])
def test_a_server_is_asked_for_the_certificate_that_it_shows(
    tmp_path: Path, serve: Serve, left: timedelta, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "_ANSWER", 60.0)
    today = datetime.now(UTC).replace(microsecond=0)
    made = pki.ensure(tmp_path / "pki", IDENTITIES, now=today - pki.CERTIFICATE_LIFETIME + left)
    seen = certificates._presented("127.0.0.1", serve(made.hosts["h1"]))
    assert seen.not_valid_after_utc == today + left
    other = pki.ensure(tmp_path / "other", IDENTITIES)
    authorities = [x509.load_pem_x509_certificate(one.ca.encode()) for one in (made, other)]
    assert [certificates._issued(seen, authority) for authority in authorities] == [True, False]


def test_every_server_that_the_control_machine_reaches_is_asked() -> None:
    example = loader.load("example", ROOT)
    asked = {(host, name) for host, name, _ in certificates.servers(example)}
    assert {(host, "amqp") for host in example.group("brokers")} <= asked
    assert {(host, "sentinel") for host in example.group("results")} <= asked
    assert {(host, "flower") for host in example.group("monitors")} <= asked
    assert not {host for host, _ in asked} - {
        host for group in ("brokers", "results", "monitors") for host in example.group(group)
    }
