"""Issuing and rotating certificates that hosts accept at every step."""

from __future__ import annotations

import itertools
import shlex
import signal
import ssl
import stat
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.credentials.pki import (
    CA_LIFETIME,
    CERTIFICATE_LIFETIME,
    RENEW_BEFORE,
    Identity,
    Pki,
    Step,
    advance,
    ensure,
    rotate,
    stored,
)
from tests.support.inputs import vaults

#: openssl verifies against the real clock.
NOW: Final = datetime.now(UTC).replace(microsecond=0)
SUPPORT: Final = Path(vaults.__file__).parent
DAY: Final = timedelta(days=1)
IDENTITIES: Final = {
    "h1": Identity(("h1.lab.internal", "h1", "brokers.lab.internal"), ("198.18.0.1",)),
    "h2": Identity(("h2.lab.internal", "h2", "brokers.lab.internal"), ("198.18.0.2", "2001:db8::2")),
}


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return vaults.cluster_in(tmp_path)


def state(cluster: Cluster) -> Any:
    """Return the stored CAs, certificates and keys."""
    with keystore.Section(cluster, "ca").opened() as file:
        return file.content


def files(cluster: Cluster) -> dict[Path, bytes]:
    paths = (keystore.path_of(cluster), *cluster.state_dir.rglob("*"))
    return {path: path.read_bytes() for path in paths if path.is_file()}


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def certificate(pki: Pki, host: str = "h1") -> x509.Certificate:
    return x509.load_pem_x509_certificate(pki.hosts[host].certificate.encode())


def cas(pki: Pki) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(pki.ca.encode())


def openssl(*arguments: str | Path, text: str = "") -> str:
    return subprocess.run(
        ["openssl", *map(str, arguments)], input=text, capture_output=True, text=True, check=True
    ).stdout


def context(pki: Pki, host: str, protocol: ssl._SSLMethod, scratch: Path) -> ssl.SSLContext:
    """Return a TLS context with the certificate of ``host`` that trusts only the CAs of ``pki``."""
    pair = scratch / f"{host}.pem"
    pair.write_text(pki.hosts[host].certificate + pki.hosts[host].key)
    made = ssl.SSLContext(protocol)
    made.verify_mode = ssl.CERT_REQUIRED
    made.verify_flags |= ssl.VERIFY_X509_STRICT  # the default of Python 3.13
    made.load_cert_chain(pair)
    made.load_verify_locations(cadata=pki.ca)
    return made


def shake_hands(client: Pki, server: Pki, name: str, scratch: Path) -> None:
    """Run a mutual TLS handshake from h2 to h1, using the server name ``name``."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    peers = [
        context(client, "h2", ssl.PROTOCOL_TLS_CLIENT, scratch).wrap_bio(
            to_client, to_server, server_hostname=name
        ),
        context(server, "h1", ssl.PROTOCOL_TLS_SERVER, scratch).wrap_bio(
            to_server, to_client, server_side=True
        ),
    ]
    waiting = list(peers)
    while waiting:
        for end in list(waiting):
            try:
                end.do_handshake()
                waiting.remove(end)
            except ssl.SSLWantReadError:
                continue


def ca_rotation(cluster: Cluster) -> list[Pki]:
    """Return the state at each step of a CA rotation."""
    deployed = [ensure(cluster, IDENTITIES), rotate(cluster, IDENTITIES, ca=True)]
    while deployed[-1].step != "settled":
        deployed.append(advance(cluster, IDENTITIES, deployed[-1]))
    return deployed


@pytest.mark.parametrize("purpose", ["sslserver", "sslclient"])
@pytest.mark.parametrize("host", IDENTITIES)
def test_openssl_accepts_each_certificate_as_client_and_server_for_all_names(
    cluster: Cluster, host: str, purpose: str
) -> None:
    pki = ensure(cluster, IDENTITIES)
    file = cluster.root / f"{host}.crt"
    file.write_text(pki.hosts[host].certificate)
    for option, names in (
        ("-verify_hostname", IDENTITIES[host].names),
        ("-verify_ip", IDENTITIES[host].addresses),
    ):
        for name in names:
            openssl("verify", "-x509_strict", "-purpose", purpose, "-CAfile", pki.ca_path, option, name, file)


def test_certificate_is_not_valid_for_another_host_or_as_a_ca(cluster: Cluster) -> None:
    pki = ensure(cluster, IDENTITIES)
    file = cluster.root / "h1.crt"
    file.write_text(pki.hosts["h1"].certificate)
    for option in (("-verify_hostname", "h2.lab.internal"), ("-verify_ip", "198.18.0.2")):
        with pytest.raises(subprocess.CalledProcessError):
            openssl("verify", "-CAfile", pki.ca_path, *option, file)
    basic = certificate(pki).extensions.get_extension_for_class(x509.BasicConstraints)
    assert (basic.critical, basic.value.ca) == (True, False)


def test_key_and_certificate_belong_together(cluster: Cluster) -> None:
    pki = ensure(cluster, IDENTITIES)
    for host in pki.hosts.values():
        of_key = openssl("pkey", "-pubout", text=host.key)
        assert of_key == openssl("x509", "-noout", "-pubkey", text=host.certificate)


def test_ca_lasts_ten_years_and_signs_only_host_certificates(cluster: Cluster) -> None:
    (ca,) = cas(ensure(cluster, IDENTITIES, now=NOW))
    basic = ca.extensions.get_extension_for_class(x509.BasicConstraints)
    usage = ca.extensions.get_extension_for_class(x509.KeyUsage).value
    key = ca.public_key()
    assert ca.not_valid_after_utc == NOW + CA_LIFETIME
    assert (basic.critical, basic.value.ca, basic.value.path_length) == (True, True, 0)
    assert (usage.key_cert_sign, usage.digital_signature) == (True, False)
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert key.curve.name == "secp256r1"


def test_certificate_lasts_397_days(cluster: Cluster) -> None:
    pki = ensure(cluster, IDENTITIES, now=NOW)
    assert pki.expires() == dict.fromkeys(IDENTITIES, NOW + 397 * DAY)
    assert certificate(pki).not_valid_before_utc < NOW


def test_only_the_owner_can_read_any_of_it(cluster: Cluster) -> None:
    pki = ensure(cluster, IDENTITIES)
    assert mode(cluster.state_dir) == mode(pki.ca_path.parent) == 0o700
    assert {mode(file) for file in files(cluster)} == {0o600}
    assert pki.ca_path.read_text() == pki.ca


def test_restricts_the_mode_of_an_existing_directory(cluster: Cluster) -> None:
    cluster.state_dir.mkdir(parents=True, mode=0o755)
    ensure(cluster, IDENTITIES)
    assert mode(cluster.state_dir) == 0o700


def test_second_call_changes_nothing(cluster: Cluster) -> None:
    first = ensure(cluster, IDENTITIES)
    before = [(file.stat().st_ino, file.stat().st_mtime_ns) for file in files(cluster)]
    assert ensure(cluster, IDENTITIES) == first
    assert [(file.stat().st_ino, file.stat().st_mtime_ns) for file in files(cluster)] == before


def test_repr_hides_the_keys(cluster: Cluster) -> None:
    pki = ensure(cluster, IDENTITIES)
    assert "PRIVATE KEY" not in repr(pki) + str(pki) + repr(pki.hosts["h1"])


@pytest.mark.parametrize(
    "identity",
    [
        Identity((*IDENTITIES["h1"].names, "results.lab.internal"), IDENTITIES["h1"].addresses),
        Identity(IDENTITIES["h1"].names[1:], IDENTITIES["h1"].addresses),
        Identity(IDENTITIES["h1"].names, ("198.18.0.9",)),
        Identity(IDENTITIES["h1"].names),
    ],
)
def test_reissues_when_names_or_addresses_change(cluster: Cluster, identity: Identity) -> None:
    before = ensure(cluster, IDENTITIES)
    after = ensure(cluster, IDENTITIES | {"h1": identity})
    assert after.hosts["h1"].certificate != before.hosts["h1"].certificate
    assert after.hosts["h1"].key != before.hosts["h1"].key
    assert (after.hosts["h2"], after.ca) == (before.hosts["h2"], before.ca)


def test_order_and_duplicates_of_names_change_nothing(cluster: Cluster) -> None:
    before = ensure(cluster, IDENTITIES)
    names = IDENTITIES["h1"].names
    again = Identity((*reversed(names), names[0]), IDENTITIES["h1"].addresses)
    assert ensure(cluster, IDENTITIES | {"h1": again}) == before


def test_a_host_added_gets_a_certificate_and_a_host_removed_is_forgotten(cluster: Cluster) -> None:
    before = ensure(cluster, IDENTITIES)
    after = ensure(cluster, {"h2": IDENTITIES["h2"], "h3": Identity(("h3.lab.internal",))})
    assert list(after.hosts) == ["h2", "h3"]
    assert after.hosts["h2"] == before.hosts["h2"]
    assert list(state(cluster)["hosts"]) == ["h2", "h3"]


def test_supports_names_longer_than_a_common_name(cluster: Cluster) -> None:
    name = "h" * 63 + ".lab.internal"
    pki = ensure(cluster, {name: Identity((name,))})
    assert pki.hosts[name] == ensure(cluster, {name: Identity((name,))}).hosts[name]


@pytest.mark.parametrize(("left", "again"), [(60 * DAY, False), (59 * DAY, True), (-DAY, True)])
def test_a_certificate_is_issued_again_when_less_than_60_days_are_left(
    cluster: Cluster, left: timedelta, again: bool
) -> None:
    before = ensure(cluster, IDENTITIES, now=NOW)
    later = NOW + CERTIFICATE_LIFETIME - left
    after = ensure(cluster, IDENTITIES, now=later)
    assert (after.hosts["h1"] != before.hosts["h1"]) is again
    assert after.ca == before.ca
    assert min(after.expires().values()) - later >= RENEW_BEFORE


def test_certificates_are_capped_at_the_ca_expiry_and_not_reissued(cluster: Cluster) -> None:
    end = certificate_end = NOW + CA_LIFETIME
    ensure(cluster, IDENTITIES, now=NOW)
    last = ensure(cluster, IDENTITIES, now=end - 30 * DAY)
    assert last.expires() == dict.fromkeys(IDENTITIES, certificate_end)
    assert ensure(cluster, IDENTITIES, now=end - 29 * DAY) == last


def test_expired_ca_is_reported_and_can_be_rotated(cluster: Cluster) -> None:
    ensure(cluster, IDENTITIES, now=NOW)
    later = NOW + CA_LIFETIME + DAY
    with pytest.raises(PreflightError, match=r"expired on \d{4}-\d\d-\d\d") as caught:
        ensure(cluster, IDENTITIES, now=later)
    assert "clusterkit tls renew" in caught.value.next_step
    replaced = rotate(cluster, IDENTITIES, ca=True, now=later)
    assert replaced.step == "issue"
    assert min(replaced.expires().values()) == later + CERTIFICATE_LIFETIME


def test_rotation_issues_every_certificate_again_with_a_new_key(cluster: Cluster) -> None:
    before = ensure(cluster, IDENTITIES)
    after = rotate(cluster, IDENTITIES)
    assert (after.ca, after.step) == (before.ca, "settled")
    for name in IDENTITIES:
        assert after.hosts[name].key != before.hosts[name].key
        assert certificate(after, name).serial_number != certificate(before, name).serial_number
    assert ensure(cluster, IDENTITIES) == after


def test_ca_rotation_steps_are_trust_issue_drop(cluster: Cluster) -> None:
    settled, trust, issue, drop, after = ca_rotation(cluster)
    (old,) = cas(settled)
    first, new = cas(trust)
    assert [pki.step for pki in (trust, issue, drop, after)] == ["trust", "issue", "drop", "settled"]
    assert first == old
    assert trust.hosts == settled.hosts
    assert cas(issue) == [new, old]
    assert not set(issue.hosts.values()) & set(settled.hosts.values())
    certificate(issue).verify_directly_issued_by(new)
    assert cas(drop) == cas(after) == [new]
    assert drop.hosts == issue.hosts == after.hosts
    assert new.subject != old.subject


def test_hosts_accept_each_other_before_and_after_each_step(cluster: Cluster, tmp_path: Path) -> None:
    for before, after in itertools.pairwise(ca_rotation(cluster)):
        for client, server in itertools.product([before, after], repeat=2):
            for name in ("h1.lab.internal", "brokers.lab.internal", "198.18.0.1"):
                shake_hands(client, server, name, tmp_path)


def test_skipping_a_rotation_step_would_break_handshakes(cluster: Cluster, tmp_path: Path) -> None:
    settled, _, issue, drop, _ = ca_rotation(cluster)
    for client, server in ((settled, issue), (drop, settled)):
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(client, server, "h1.lab.internal", tmp_path)


def test_ca_file_has_the_bundle_at_every_step(cluster: Cluster) -> None:
    ensure(cluster, IDENTITIES)
    pki = rotate(cluster, IDENTITIES, ca=True)
    while True:
        assert pki.ca_path.read_text() == pki.ca
        if pki.step == "settled":
            break
        pki = advance(cluster, IDENTITIES, pki)


@pytest.mark.parametrize(("steps", "expected"), [(0, "trust"), (1, "issue"), (2, "drop")])
def test_interrupted_rotation_resumes(cluster: Cluster, steps: int, expected: Step) -> None:
    ensure(cluster, IDENTITIES)
    pki = rotate(cluster, IDENTITIES, ca=True)
    for _ in range(steps):
        pki = advance(cluster, IDENTITIES, pki)
    assert pki.step == expected
    assert ensure(cluster, IDENTITIES) == pki
    assert rotate(cluster, IDENTITIES, ca=True) == pki


def test_a_step_that_was_not_deployed_is_not_skipped(cluster: Cluster) -> None:
    settled = ensure(cluster, IDENTITIES)
    trust = rotate(cluster, IDENTITIES, ca=True)
    assert advance(cluster, IDENTITIES, settled) == trust
    issue = advance(cluster, IDENTITIES, trust)
    assert advance(cluster, IDENTITIES, trust) == issue


def test_advance_without_a_rotation_changes_nothing(cluster: Cluster) -> None:
    pki = ensure(cluster, IDENTITIES)
    assert advance(cluster, IDENTITIES, pki) == pki


@pytest.mark.parametrize("steps", [0, 1])
def test_host_can_be_added_during_a_ca_rotation(cluster: Cluster, tmp_path: Path, steps: int) -> None:
    ensure(cluster, {"h2": IDENTITIES["h2"]})
    pki = rotate(cluster, {"h2": IDENTITIES["h2"]}, ca=True)
    for _ in range(steps):
        pki = advance(cluster, {"h2": IDENTITIES["h2"]}, pki)
    grown = ensure(cluster, IDENTITIES)
    assert (grown.step, grown.ca, grown.hosts["h2"]) == (pki.step, pki.ca, pki.hosts["h2"])
    shake_hands(grown, grown, "h1.lab.internal", tmp_path)


def test_old_ca_key_is_deleted_once_the_new_ca_issues(cluster: Cluster) -> None:
    ensure(cluster, IDENTITIES)
    trust = rotate(cluster, IDENTITIES, ca=True)
    old = state(cluster)["authority"]["key"]
    advance(cluster, IDENTITIES, trust)
    content = state(cluster)
    assert content["other"]["key"] == ""
    assert old.split("\n")[1] not in str(content)


def swap_keys(content: dict[str, Any]) -> None:
    hosts = content["hosts"]
    hosts["h1"]["key"], hosts["h2"]["key"] = hosts["h2"]["key"], hosts["h1"]["key"]


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (swap_keys, "the key of h1 does not match its certificate"),
        (lambda content: content["hosts"]["h2"].pop("key"), "certificate or key of h2 cannot be read"),
        (lambda content: content["hosts"].update(h1="text"), "certificate or key of h1 cannot be read"),
        (lambda content: content.update(authority=None), "certificate or key of the CA cannot"),
        (
            lambda content: content["authority"].update(key=content["authority"]["key"][:-60]),
            "certificate or key of the CA cannot be read",
        ),
        (
            lambda content: content["hosts"]["h1"].update(certificate="-----BEGIN CERTIFICATE-----"),
            "certificate or key of h1 cannot be read",
        ),
        (lambda content: content.update(hosts=[]), "`hosts` entry is not a mapping"),
        (lambda content: content.update(step="trust"), "`step` is invalid, or does not match the stored CAs"),
        (lambda content: content.update(step="later"), "`step` is invalid, or does not match the stored CAs"),
    ],
)
def test_a_damaged_file_is_refused_and_left_alone(cluster: Cluster, damage: Any, reason: str) -> None:
    ensure(cluster, IDENTITIES)
    content = state(cluster)
    keys = [content["authority"]["key"], *(host["key"] for host in content["hosts"].values())]
    damage(content)
    with keystore.Section(cluster, "ca").opened() as file:
        file.save(content)
    before = files(cluster)
    with pytest.raises(PreflightError, match=reason) as caught:
        rotate(cluster, IDENTITIES, ca=True)
    assert "backup" in caught.value.next_step
    assert files(cluster) == before
    text = "".join(traceback.format_exception(caught.value)) + repr(caught.value)
    assert not [line for key in keys for line in key.split("\n")[1:-2] if line in text]


@pytest.mark.parametrize("content", ["", "step: [half", "- step"])
def test_foreign_file_is_refused_and_left_alone(cluster: Cluster, content: str) -> None:
    ensure(cluster, IDENTITIES)
    path = keystore.path_of(cluster)
    vault = keystore.saved_password(cluster)
    assert vault
    path.write_bytes(foreign := vault.encrypt(content.encode()))
    with pytest.raises(PreflightError, match="cannot read a cluster's secrets"):
        ensure(cluster, IDENTITIES)
    assert path.read_bytes() == foreign


def test_lost_ca_key_is_not_silently_replaced(cluster: Cluster) -> None:
    ensure(cluster, IDENTITIES)
    keystore.path_of(cluster).unlink()
    before = files(cluster)
    with pytest.raises(PreflightError, match="which is missing") as caught:
        ensure(cluster, IDENTITIES)
    assert "backup" in caught.value.next_step
    assert files(cluster) == before


def test_rewrites_a_missing_or_modified_ca_file(cluster: Cluster) -> None:
    pki = ensure(cluster, IDENTITIES)
    pki.ca_path.unlink()
    assert ensure(cluster, IDENTITIES).ca_path.read_text() == pki.ca
    pki.ca_path.write_text("other")
    assert ensure(cluster, IDENTITIES).ca_path.read_text() == pki.ca


def test_failed_write_changes_nothing(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before, written = ensure(cluster, IDENTITIES), files(cluster)

    def fail(*_: object) -> None:
        raise OSError("disk full")

    with monkeypatch.context() as broken:
        broken.setattr("os.fsync", fail)
        for ca in (False, True):
            with pytest.raises(OSError, match="disk full"):
                rotate(cluster, IDENTITIES, ca=ca)
    assert files(cluster) == written
    assert ensure(cluster, IDENTITIES) == before


KILLED: Final = """
import sys
from pathlib import Path
import vaults
from clusterkit.ops.state.credentials.pki import Identity, advance, ensure, rotate

identities = {"h1": Identity(("h1.lab.internal",)), "h2": Identity(("h2",))}
cluster = vaults.cluster_in(Path(sys.argv[1])), identities
pki = ensure(*cluster)
while True:
    print(pki.step, flush=True)
    pki = rotate(*cluster, ca=True) if pki.step == "settled" else advance(*cluster, pki)
"""


def test_a_kill_at_any_moment_leaves_certificates_with_their_keys(cluster: Cluster, tmp_path: Path) -> None:
    for steps in range(1, 6):
        with subprocess.Popen(
            [sys.executable, "-c", KILLED, str(cluster.root)], cwd=SUPPORT, stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdout
            last = [process.stdout.readline() for _ in range(steps)][-1]
            process.send_signal(signal.SIGKILL)
        assert last.strip() in {"settled", "trust", "issue", "drop"}
        try:
            stored(cluster)
        except PreflightError as error:  # killed after it updated the hosts' copy; follow the advice
            subprocess.run(shlex.split(error.next_step.rpartition(": ")[2]), check=True)
        # What ensure() reads has passed its check that each key is its certificate's.
        pki = ensure(cluster, {"h1": Identity(("h1.lab.internal",)), "h2": Identity(("h2",))})
        assert pki.ca_path.read_text() == pki.ca
        shake_hands(pki, pki, "h1.lab.internal", tmp_path)


def test_concurrent_threads_get_the_same_certificates(cluster: Cluster) -> None:
    with ThreadPoolExecutor(8) as pool:
        made = list(pool.map(lambda _: ensure(cluster, IDENTITIES), range(8)))
    assert all(pki == made[0] for pki in made)


def test_concurrent_processes_get_the_same_certificates(cluster: Cluster) -> None:
    program = (
        "import sys, vaults; from pathlib import Path\n"
        "from clusterkit.ops.state.credentials.pki import Identity\n"
        "found = vaults.certificates(Path(sys.argv[1]), {'h1': Identity(('h1.lab.internal',))})\n"
        "print(found.ca, found.hosts['h1'].certificate, found.hosts['h1'].key)"
    )
    command = [sys.executable, "-c", program, str(cluster.root)]
    running = [subprocess.Popen(command, cwd=SUPPORT, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    assert len({process.communicate(timeout=300)[0] for process in running}) == 1
    assert [process.returncode for process in running] == [0, 0]


def test_keys_are_not_read_nor_replaced_without_the_password(cluster: Cluster) -> None:
    ensure(cluster, IDENTITIES)
    (cluster.state_dir / "vault-password").write_text("open barley\n")
    before = files(cluster)
    assert not any(b"PRIVATE KEY" in content for content in before.values())
    with pytest.raises(PreflightError, match="cannot be decrypted"):
        rotate(cluster, IDENTITIES)
    assert files(cluster) == before
