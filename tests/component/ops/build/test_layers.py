"""Releases share their dependencies, and every clone builds the deployed ones. The index is local."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import shutil
import subprocess
import tarfile
import threading
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from clusterkit.ops.build import release, wheelhouse, wheels
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.sharing import layer, shared
from tests.component.ops.build.test_release import OTHER, OWN, ROOT
from tests.component.ops.build.test_wheelhouse import sdist, wheel
from tests.component.ops.state.sharing.test_shared import changing, pulled
from tests.support.commands.forkedprocess import UNFORKED
from tests.support.harness import WAIT_TIMEOUT
from tests.unit.ops.conftest import HOSTS, SETTINGS, Inventory

LARGE = 30_000_000
#: Makes each compilation of `varnish` give another wheel.
STAMP = (
    "import uuid, zipfile; file = zipfile.ZipFile('varnish-1-py3-none-any.whl', 'a');"
    " file.writestr('stamp', uuid.uuid4().hex); file.close()"
)


class Team:
    """A package index, and clones of one project whose cluster is on hosts."""

    def __init__(self, top: Path, url: str) -> None:
        self.top, self.index, self._url = top, top / "index", url
        self.ann = Inventory(top / "ann")
        self.ann.hosts(HOSTS)
        self.ann.write(f"{SETTINGS}app_source: app\n")
        (self.ann.root / "app" / "tasks").mkdir(parents=True)
        self.edit(self.ann)
        self._share_the_kits_wheels(self.ann)

    def _share_the_kits_wheels(self, clone: Inventory) -> None:
        cache, lock = clone.root / ".cluster" / "wheels", ROOT / "requirements" / "worker.txt"
        cache.mkdir(parents=True)
        kit = [wheels.kit_wheels(lock, ROOT / ".cluster" / "wheels", target) for target in (OWN, OTHER)]
        for folder in (*kit, release.runtime_wheel(ROOT).parent):
            (cache / folder.name).symlink_to(folder)

    def clone(self, name: str) -> Inventory:
        clone = Inventory(self.top / name)
        shutil.copytree(self.ann.root, clone.root, ignore=shutil.ignore_patterns(".cluster"))
        self._share_the_kits_wheels(clone)
        return clone

    def edit(self, clone: Inventory) -> None:
        with (clone.root / "app" / "tasks" / "app.py").open("a") as file:
            file.write("# a line\n")

    def require(self, *lines: str) -> None:
        self.publish()
        text = "\n".join([f"--index-url {self._url}/simple", *lines])
        (self.ann.root / "app" / "requirements.txt").write_text(text)

    def publish(self, name: str = "", version: str = "1") -> None:
        """Add a wheel, if it is named, and list all files of the index."""
        if name:
            wheel(self.index, name, version)
        shutil.rmtree(self.index / "simple", ignore_errors=True)
        for file in self.index.glob("*-*"):
            page = self.index / "simple" / file.name.partition("-")[0] / "index.html"
            page.parent.mkdir(parents=True, exist_ok=True)
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            with page.open("a") as links:
                links.write(f'<a href="../../{file.name}#sha256={digest}">{file.name}</a>')


class _Handler(SimpleHTTPRequestHandler):
    def end_headers(self):
        self.send_header("Cache-Control", "no-store")
        super().end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def team(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_VAULT_PASSWORD", "shared by the team")
    (tmp_path / "index").mkdir()
    handler = functools.partial(_Handler, directory=tmp_path / "index")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        made = Team(tmp_path, f"http://127.0.0.1:{server.server_port}")
        with changing(made.ann) as cluster:
            secrets.of(cluster)
        yield made
        server.shutdown()


def build(clone, targets=(OWN,), **options):
    return release.build(pulled(clone), targets, **options)


def deploy(clone, targets=(OWN,), **options):
    with changing(clone) as cluster:
        built = release.build(cluster, targets, **options)
        Record.load(cluster).deployed(built.id, "release", "app", {})
    return built


def paint(built, target=OWN):
    return wheelhouse.versions(built.archives[target])["paint"]


def contents(archive):
    """Return the checksums of the files in each wheel of ``archive``."""
    return {
        name: {(member.filename, member.CRC) for member in zipfile.ZipFile(file).infolist()}
        for name, file in layer.members(archive)
        if name.endswith(".whl")
    }


def transferred():
    """Return the bytes that this process and its children, also the hosts' agents, have read and written."""
    shared.disconnect()
    for session in threading.enumerate():
        if session.name.startswith("state-"):  # a child counts once it has ended
            session.join(WAIT_TIMEOUT)
    counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counts["rchar"]), int(counts["wchar"])


def test_equal_ids_mean_equal_wheels_while_the_index_gains_a_version(team):
    team.publish("paint", "1")
    team.require("paint")
    first, same = build(team.ann), build(team.clone("ben"))
    team.publish("paint", "2")
    newer = build(team.clone("cat"))
    assert (paint(first), paint(newer)) == ("1", "2")
    assert first.id == same.id != newer.id
    assert contents(first.archives[OWN]) == contents(same.archives[OWN])
    assert release.is_same_app(first.id, newer.id), "a backup is restored with the same code"


def test_every_clone_keeps_the_deployed_versions_until_one_upgrades_them(team):
    team.publish("paint", "1")
    team.require("paint")
    first = deploy(team.ann)
    team.publish("paint", "2")
    ben = team.clone("ben")
    assert build(ben).id == first.id
    team.edit(ben)
    assert paint(build(ben)) == "1"
    assert paint(build(ben, upgrade=True)) == "2"
    assert paint(build(ben)) == "1", "an upgrade that was not deployed does not return unasked"
    assert paint(deploy(ben, upgrade=True)) == "2"
    assert paint(build(team.ann)) == "2", "an older cache must not undo the upgrade"
    team.publish("paint", "3")
    team.publish("brush")
    team.require("paint", "brush")
    assert paint(build(team.ann)) == "2", "another requirement is no reason to upgrade"


@pytest.mark.long
def test_a_new_platform_joins_the_deployed_release_with_its_versions(team):
    team.publish("paint", "1")
    team.require("paint")
    first = deploy(team.ann)
    team.publish("paint", "2")
    both = deploy(team.clone("ben"), (OWN, OTHER))
    assert (both.id, paint(both, OTHER)) == (first.id, "1")
    assert build(team.ann, (OTHER,)).id == first.id


def test_a_compiled_wheel_is_reused_only_with_the_signature_of_the_vault(team, monkeypatch):
    sdist(team.top, "varnish", "1", STAMP)
    team.require("varnish")
    first = deploy(team.ann)
    again = build(team.clone("ben"))
    assert again.id == first.id
    assert contents(again.archives[OWN]) == contents(first.archives[OWN])
    monkeypatch.setattr("clusterkit.ops.state.credentials.keystore.sign", lambda *_: "of another key")
    assert build(team.clone("cat")).id != first.id


@pytest.mark.parametrize("line", ["paint", "{index}/paint-1-py3-none-any.whl"])
def test_a_changed_line_neither_reads_nor_writes_a_large_wheel(team, line, monkeypatch):
    monkeypatch.setattr(subprocess, "Popen", UNFORKED)
    with zipfile.ZipFile(wheel(team.index, "paint"), "a") as large:
        large.writestr("model", os.urandom(LARGE))
    team.require(line.format(index=team.index))
    first = deploy(team.ann)
    team.edit(team.ann)
    before = transferred()
    second = deploy(team.ann)
    read, wrote = (now - then for now, then in zip(transferred(), before, strict=True))
    assert second.id != first.id
    assert read < LARGE
    assert wrote < LARGE / 10
    back = release.existing(pulled(team.clone("ben")), second.id, [OWN])
    assert contents(back.archives[OWN]) == contents(second.archives[OWN])


def test_a_replaced_wheel_file_makes_a_new_release(team):
    file = wheel(team.top / "files", "paint")
    team.require(str(file))
    first = deploy(team.ann)
    before = contents(first.archives[OWN])
    wheel(file.parent, "paint", python=">=3.1")
    assert build(team.ann).id != first.id
    assert contents(first.archives[OWN]) == before


@pytest.mark.long
def test_an_archive_that_contains_its_wheels_is_read_and_gives_its_versions(team):
    """Clusterkit 1.0.0rc3 wrote such archives, with an index on the hosts that has no signature."""
    team.publish("paint", "1")
    team.require("paint")
    built = build(team.ann).archives[OWN]
    with changing(team.ann) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr("clusterkit.ops.state.credentials.keystore.sign", lambda *_: "")
        whole = built.with_name(f"0123456789ab-{OWN}.tar")
        with tarfile.open(whole, "w") as tar:
            for name, file in layer.members(built):
                if name not in {"identity.txt", "compiled.txt"}:
                    layer.add(tar, name, file.read())
        Record.load(cluster).deployed("0123456789ab", "release", "app", {})
    team.publish("paint", "2")
    for clone in (team.ann, team.clone("ben")):
        cluster = pulled(clone)
        assert contents(release.existing(cluster, "0123456789ab", [OWN]).archives[OWN]) == contents(built)
        assert not release.is_outdated(cluster, "0123456789ab")
        assert paint(build(clone)) == "1"


def test_lost_files_are_downloaded_or_built_again(team, state_hosts):
    team.publish("paint", "1")
    team.require("paint")
    first = deploy(team.ann)
    archive, before = first.archives[OWN], contents(first.archives[OWN])
    for restore in (lambda: release.existing(pulled(team.ann), first.id, [OWN]), lambda: build(team.ann)):
        shutil.rmtree(archive.parent / layer.FOLDER)
        assert (restore().id, contents(archive)) == (first.id, before)
    state = json.loads((state_hosts.state("h1") / "state.json").read_text())
    for index in state_hosts.folder.rglob(state["archives"][archive.name]):
        index.unlink()
    assert "unpinned dependencies may get other versions" in " ".join(build(team.clone("ben")).remarks)
