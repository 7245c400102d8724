"""A local cluster gets its servers from a conda channel, and keeps their versions.

The channel is an HTTP server on loopback with tiny packages; the real ones run in every integration test.
"""

from __future__ import annotations

import hashlib
import http.server
import io
import json
import platform
import shutil
import subprocess
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from rich.console import Console

from clusterkit.ops.build import conda, servers
from clusterkit.ops.cli import options
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import host_requirements
from clusterkit.ops.operations.broker import brokers
from clusterkit.ops.state.records.servers import SYSTEM_PATHS
from tests.support.harness import eventually
from tests.support.servers.ports import free_ports
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

BUILD_PREFIX = "/opt/anaconda1anaconda2anaconda3"


def package(version: str) -> bytes:
    """Return a conda package whose `valkey-server` prints its version and its prefix."""
    index = {"name": "valkey-server", "version": version, "build": "0", "build_number": 0}
    files = {
        "bin/valkey-server": f"#!/bin/sh\necho {version} {BUILD_PREFIX}\n",
        "info/index.json": json.dumps(index),
        "info/files": "bin/valkey-server\n",
        "info/has_prefix": "bin/valkey-server\n",
    }
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:bz2") as tar:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(text), 0o755
            tar.addfile(member, io.BytesIO(text.encode()))
    return archive.getvalue()


@dataclass
class Channel:
    """The files of the channel, the paths requested from it, and the checkout's lock file."""

    lock: Path
    files: dict[str, bytes] = field(default_factory=dict)
    requests: list[str] = field(default_factory=list)

    def pin(self, version: str) -> str:
        """Publish a version and pin it; return its path in the channel."""
        path = f"noarch/valkey-server-{version}-0.tar.bz2"
        self.files[path] = package(version)
        packages = {path: hashlib.sha256(self.files[path]).hexdigest()}
        self.lock.parent.mkdir(exist_ok=True)
        self.lock.write_text(json.dumps({"linux-64": packages, "linux-aarch64": packages}))
        return path


@pytest.fixture
def channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Channel]:
    monkeypatch.setattr(resources, "KIT", tmp_path)
    found = Channel(tmp_path / servers.LOCK)
    found.pin("1")

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            found.requests.append(self.path)
            content = found.files.get(self.path.removeprefix("/channel/"))
            self.send_response(200 if content else 404)
            self.end_headers()
            self.wfile.write(content or b"")

        def log_message(self, *_: Any) -> None:
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv(conda.MIRROR, f"http://127.0.0.1:{server.server_port}/channel/")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        yield found
        server.shutdown()


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    return inventory.load()


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only directory in PATH: a machine with its own servers, and without apt-get."""
    folder = tmp_path / "own"
    folder.mkdir()
    for name in ("rabbitmq-server", "redis-server", "epmd"):
        (folder / name).touch(0o755)
    monkeypatch.setenv("PATH", str(folder))
    for name, paths in SYSTEM_PATHS.items():
        monkeypatch.setitem(SYSTEM_PATHS, name, tuple(f"/nowhere{path}" for path in paths))
    return folder


def provide(cluster: Cluster) -> tuple[str, ...]:
    return servers.provide(cluster, lambda _: None)


def store(cluster: Cluster) -> str:
    """Return the path of the result store that the playbooks get."""
    (packages,) = host_requirements.packages(cluster).values()
    return next(package["provides"][0] for package in packages if "valkey-server" in package["names"])


def run_store(cluster: Cluster) -> list[str]:
    return subprocess.check_output([store(cluster)], text=True).split()


def write_data(cluster: Cluster) -> None:
    (cluster.home / "rabbitmq/data").mkdir(parents=True)


def test_installs_the_pinned_packages_into_the_cache(
    cluster: Cluster, channel: Channel, tmp_path: Path
) -> None:
    assert provide(cluster) == ()
    version, prefix = run_store(cluster)
    assert (version, Path(prefix).parent) == ("1", tmp_path / "cache/clusterkit")
    assert servers.rabbitmq_paths(cluster)[0].startswith(prefix)
    assert channel.requests == ["/channel/noarch/valkey-server-1-0.tar.bz2"], "no index is fetched"


def test_downloads_in_the_background_before_the_servers_are_needed(
    cluster: Cluster, channel: Channel
) -> None:
    prefix = conda.prefix_of(conda.pinned(cluster.root / servers.LOCK))
    with servers.prefetched(cluster):
        eventually(lambda: conda.is_installed(prefix), what="the servers are in the cache")
        assert not cluster.home.exists()
        assert provide(cluster) == ()
    assert len(channel.requests) == 1


def test_concurrent_and_later_installs_share_one_download(channel: Channel) -> None:
    packages = conda.pinned(channel.lock)
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda _: servers.cached(packages, lambda _: None), range(8)))
    assert all(servers.valkey.exists() for servers in found)
    assert len(channel.requests) == 1


def test_repeats_an_interrupted_install(cluster: Cluster, channel: Channel) -> None:
    prefix = conda.prefix_of(conda.pinned(channel.lock))
    for folder in (prefix, prefix.with_suffix(".partial")):
        folder.mkdir(parents=True)
        (folder / "leftover").touch()
    provide(cluster)
    assert run_store(cluster)[0] == "1"
    assert not list(prefix.parent.rglob("leftover"))


@pytest.mark.usefixtures("own")
def test_refuses_a_package_with_the_wrong_hash(cluster: Cluster, channel: Channel, tmp_path: Path) -> None:
    channel.files[channel.pin("1")] = package("2")
    with pytest.raises(PreflightError, match=r"valkey-server-1-0.* not the pinned"):
        provide(cluster)
    assert not list((tmp_path / "cache").rglob("valkey-server*"))


@pytest.mark.parametrize(
    "reason",
    [
        "Connection refused",
        "HTTP 404",
        "scheme for proxy",
        "no packages are pinned for riscv64",
        "set XDG_CACHE_HOME",
    ],
)
def test_falls_back_to_the_installed_servers_with_a_warning(
    cluster: Cluster, channel: Channel, own: Path, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    if "refused" in reason:
        monkeypatch.setenv(conda.MIRROR, f"http://127.0.0.1:{free_ports(1)[0]}")
    elif "404" in reason:
        channel.files.clear()
    elif "proxy" in reason:
        monkeypatch.setenv("all_proxy", "gopher://127.0.0.1:1")
    elif "riscv64" in reason:
        monkeypatch.setattr(platform, "machine", lambda: "riscv64")
    else:
        monkeypatch.setenv("XDG_CACHE_HOME", str(own / "my cache"))
    (warning,) = provide(cluster)
    assert reason in warning
    assert "uses the machine's own packages" in warning
    assert store(cluster) == str(own / "redis-server")
    assert servers.rabbitmq_paths(cluster) == (str(own / "rabbitmq-server"), str(own))


def test_names_both_causes_when_there_is_no_fallback(cluster: Cluster, channel: Channel, own: Path) -> None:
    channel.files.clear()
    (own / "rabbitmq-server").unlink()
    with pytest.raises(PreflightError, match=r"conda-forge .*HTTP 404.* lacks rabbitmq-server,"):
        provide(cluster)


def test_a_cluster_with_data_keeps_the_machines_own_servers(
    cluster: Cluster, channel: Channel, own: Path
) -> None:
    write_data(cluster)
    assert provide(cluster) == ()
    assert store(cluster) == str(own / "redis-server")
    assert channel.requests == []


def test_a_cluster_keeps_its_versions_after_new_pins_and_a_deleted_cache(
    cluster: Cluster, channel: Channel, tmp_path: Path
) -> None:
    provide(cluster)
    write_data(cluster)
    channel.pin("2")
    provide(cluster)
    assert run_store(cluster)[0] == "1"
    for command in (provide, servers.rabbitmq_paths):  # cluster-up; and such as cluster-restart
        shutil.rmtree(tmp_path / "cache")
        command(cluster)
        assert run_store(cluster)[0] == "1"
    shutil.rmtree(cluster.home)
    provide(cluster)
    assert run_store(cluster)[0] == "2"


@pytest.mark.usefixtures("own")
def test_a_cluster_with_data_never_falls_back(cluster: Cluster, channel: Channel, tmp_path: Path) -> None:
    provide(cluster)
    write_data(cluster)
    shutil.rmtree(tmp_path / "cache")
    channel.files.clear()
    with pytest.raises(PreflightError, match="cannot be reinstalled"):
        provide(cluster)


@pytest.mark.usefixtures("channel")
def test_broker_upgrade_is_refused_for_servers_from_the_channel(cluster: Cluster) -> None:
    provide(cluster)
    with pytest.raises(PreflightError, match="cannot be upgraded in place"):
        brokers.upgrade(cluster, None, Console(quiet=True))


def test_remote_hosts_keep_the_distributions_packages(inventory: Inventory, channel: Channel) -> None:
    hosts = inventory.load()
    assert (provide(hosts), channel.requests) == ((), [])
    assert servers.rabbitmq_paths(hosts) == ("/usr/lib/rabbitmq/bin/rabbitmq-server", "")
    assert [package["names"][0] for package in host_requirements.preflight_packages(hosts)["h1"]][:2] == [
        *SYSTEM_PATHS
    ]


def test_macos_is_pointed_to_compose(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "system", lambda: "Darwin")
    monkeypatch.setattr(options, "loaded", [])
    with pytest.raises(PreflightError, match="clusterkit compose up"):
        options.load("local")
