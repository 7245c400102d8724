"""`rabbitmq_packages: upstream` with real apt and gpg, on a local repository with RabbitMQ's layout.

apt has its own lists, cache and database here, and installs nothing.
"""

from __future__ import annotations

import base64
import importlib
import os
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.config import broker_packages
from clusterkit.ops.inventory import loader
from tests.support.harness import ROOT
from tests.support.lab import aptrepository
from tests.support.playbooks import roles

distribution_packages = importlib.import_module("distribution_packages")

Gpg = Callable[..., str]
#: The paths in RabbitMQ's guide. On Debian 13, Erlang comes from the distribution.
LAYOUT = {
    "rabbitmq-erlang/debian/bookworm": ["erlang-base 1:27.3-1"],
    "rabbitmq-erlang/ubuntu/noble": ["erlang-base 1:27.3-1"],
    **{
        f"rabbitmq-server/{path}": [
            f"rabbitmq-server {version}-1" for version in ("4.3.8", "4.3.10", "4.4.1")
        ]
        for path in ("debian/bookworm", "debian/trixie", "ubuntu/noble")
    },
}


def build(directory: Path, package: str) -> None:
    name, version = package.split()
    control = directory / "build/DEBIAN/control"
    control.parent.mkdir(parents=True, exist_ok=True)
    control.parent.chmod(0o755)
    (directory / "pool").mkdir(exist_ok=True)
    depends = "Depends: erlang-base (>= 1:27)\n" if name == "rabbitmq-server" else ""
    fields = "Architecture: all\nMaintainer: test\nDescription: test\n"
    control.write_text(f"Package: {name}\nVersion: {version}\n{fields}{depends}")
    subprocess.check_output(["dpkg-deb", "--build", directory / "build", directory / "pool"])


def armor(packets: bytes) -> str:
    body = base64.encodebytes(packets).decode()
    return f"-----BEGIN PGP PUBLIC KEY BLOCK-----\n\n{body}-----END PGP PUBLIC KEY BLOCK-----\n"


@pytest.fixture(scope="module")
def team() -> Iterator[Gpg]:
    with aptrepository.new_key("rsa2048") as gpg:
        yield gpg


@pytest.fixture(scope="module")
def stranger() -> Iterator[Gpg]:
    with aptrepository.new_key() as gpg:
        yield gpg


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    site = tmp_path_factory.mktemp("site")
    for path, packages in LAYOUT.items():
        for package in packages:
            build(site / path, package)
    with aptrepository.served(site, "127.0.0.1") as url:
        yield site, url


@dataclass
class Host:
    """A broker host's apt, and the site that it downloads from."""

    here: Path
    site: Path
    release: str = "noble"

    def publish(self, gpg: Gpg) -> None:
        for path in LAYOUT:
            if path.endswith(self.release):
                aptrepository.publish(self.site / path, self.release, gpg)

    def call(self, state: str, series: str = "", **more: Any) -> dict[str, Any]:
        settings = {"rabbitmq_packages": "upstream", "rabbitmq_series": series, "root": self.here}
        with tarfile.open(
            broker_packages.pack(loader.load("example", ROOT).model_copy(update=settings))
        ) as tar:
            about = tar.extractfile("bundle.json")
            assert about
            (self.here / "bundle/bundle.json").write_bytes(about.read())
        bundle = str(self.here / "bundle")
        return roles.call(
            "distribution_packages", state=state, upgrade="rabbitmq-server", bundle=bundle, **more
        )


@pytest.fixture
def host(tmp_path: Path, server: tuple[Path, str], team: Gpg, monkeypatch: pytest.MonkeyPatch) -> Host:
    site, url = server
    host = Host(tmp_path, site)
    for folder in ("bundle", "etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt", "var/cache/apt"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "status").touch()
    (site / "key.asc").write_text(team("--armor", "--export"))
    private = {"Dir": tmp_path, "Dir::State::status": tmp_path / "status", "Debug::NoLocking": "true"}
    private["APT::Sandbox::User"] = "root"
    write = distribution_packages.write_configuration
    monkeypatch.setattr(
        distribution_packages, "write_configuration", lambda path, settings: write(path, settings | private)
    )
    monkeypatch.setenv("DPKG_ADMINDIR", str(tmp_path))
    monkeypatch.setattr(distribution_packages, "_SOURCES_PARTS", tmp_path / "none")
    monkeypatch.setattr(distribution_packages, "release_name", lambda: host.release)
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "h1", "6", "1", "x86_64")))
    monkeypatch.setattr(broker_packages, "URL", url)
    key = {"url": f"{url}/key.asc", "fingerprint": aptrepository.fingerprint(team)}
    monkeypatch.setattr(broker_packages, "KEY", key)
    return host


@pytest.mark.parametrize(
    ("release", "series", "version"), [("noble", "", "4.3.10-1"), ("bookworm", "4.4", "4.4.1-1")]
)
def test_downloads_rabbitmq_and_erlang(
    host: Host, team: Gpg, release: str, series: str, version: str
) -> None:
    host.release = release
    host.publish(team)
    offer = host.call("inspected", series)
    assert offer.get("changes") == {"erlang-base": "1:27.3-1", "rabbitmq-server": version}, offer
    (host.site / "key.asc").unlink()  # an upgrade must not need the website while a broker is stopped
    assert not host.call("fetched", series, version=version).get("failed")
    assert len(list(host.here.glob("var/cache/apt/archives/*.deb"))) == 2


def test_debian_13_keeps_its_own_erlang(host: Host, team: Gpg) -> None:
    host.release = "trixie"
    host.publish(team)
    installed = "Package: erlang-base\nStatus: install ok installed\nVersion: 1:27.1-1\nArchitecture: all\n"
    (host.here / "status").write_text(installed)
    assert host.call("inspected")["changes"] == {"rabbitmq-server": "4.3.10-1"}


@pytest.mark.parametrize("case", ["another", "second block", "same block", "secret", "cut off", "web page"])
def test_refuses_a_file_that_is_not_just_the_pinned_key(
    host: Host, team: Gpg, stranger: Gpg, case: str
) -> None:
    ours, theirs = team("--armor", "--export"), stranger("--armor", "--export")
    packets = distribution_packages.read_keys(ours + theirs)[0]
    files = {
        "another": theirs,
        "second block": ours + theirs,
        "same block": armor(packets),
        "secret": ours + stranger("--armor", "--export-secret-keys"),
        "cut off": armor(packets[:300]),
        "web page": "<html>Sign in</html>",
    }
    (host.site / "key.asc").write_text(files[case])
    host.publish(stranger)
    assert f"must have only the key {aptrepository.fingerprint(team)}" in host.call("inspected")["msg"]
    assert not list(host.here.glob("bundle/*.gpg"))


def test_reads_a_key_in_the_current_packet_format(team: Gpg) -> None:
    legacy, current = distribution_packages.read_keys(team("--armor", "--export"))[0], b""
    while legacy:
        tag, start, length = distribution_packages.packet_header(legacy)
        size = bytes([length]) if length < 192 else (length - 192 + (192 << 8)).to_bytes(2)
        current += bytes([192 + tag]) + size + legacy[start : start + length]
        legacy = legacy[start + length :]
    assert aptrepository.fingerprint(team) in team("--with-colons", "--show-keys", text=armor(current))
    assert distribution_packages.read_keys(armor(current)) == (current, [aptrepository.fingerprint(team)])


def test_refuses_a_repository_that_another_key_has_signed(host: Host, stranger: Gpg) -> None:
    host.publish(stranger)
    result = host.call("inspected")
    assert "apt-get update failed" in result["msg"]
    assert "is not signed" in result["stderr"]


def test_reports_a_key_that_cannot_be_downloaded(host: Host) -> None:
    (host.site / "key.asc").unlink()
    assert "cannot download the signing key" in host.call("inspected")["msg"]


def test_an_upgrade_refuses_an_unsupported_release(host: Host) -> None:
    host.release = "forky"
    assert "does not support forky x86_64" in host.call("inspected")["msg"]
