"""Building and reading bundles."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

import pytest

from clusterkit.ops.build import bundle, images
from clusterkit.ops.build.bundle import Bundle
from clusterkit.ops.common.errors import DeployError, PreflightError

WANTED = [["rabbitmq-server"], ["valkey-server", "redis-server"]]
ABOUT = b'{"release": "bookworm", "architecture": "arm64", "packages": "rabbitmq-server redis-server"}'


def archive(path: Path, *files: tuple[str, bytes]) -> Path:
    with tarfile.open(path, "w") as tar:
        for name, contents in files:
            entry = tarfile.TarInfo(name)
            entry.size = len(contents)
            tar.addfile(entry, io.BytesIO(contents))
    return path


@pytest.fixture
def docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a fake `docker` that prints a bundle and records its arguments."""
    path = tmp_path / "docker"
    archive(tmp_path / "made.tar", ("bundle.json", ABOUT), ("Packages", b""), ("a.deb", b""))
    path.write_text(f'#!/bin/sh\necho "$@" > {tmp_path}/called\ncat {tmp_path}/made.tar\n')
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(images, "ensure_engine", lambda log, report: None)
    monkeypatch.setattr(images, "ensure_base", lambda release, report: f"debian:{release}-slim")
    return path


def test_builds_in_a_container_of_the_release(docker: Path, tmp_path: Path) -> None:
    made = bundle.build(tmp_path, "bookworm", WANTED)
    path = tmp_path / ".cluster" / "bundles" / "bookworm.tar"
    assert made == Bundle(path, "bookworm", "arm64", ("rabbitmq-server", "redis-server"))
    called = (tmp_path / "called").read_text()
    assert "debian:bookworm-slim sh -s -- rabbitmq-server valkey-server|redis-server" in called


def test_replaces_an_existing_bundle(docker: Path, tmp_path: Path) -> None:
    first = bundle.build(tmp_path, "bookworm", WANTED)
    assert bundle.build(tmp_path, "bookworm", WANTED) == first
    assert [path.name for path in first.path.parent.iterdir()] == [first.path.name]


def test_shows_apts_output_when_the_download_fails(docker: Path, tmp_path: Path) -> None:
    docker.write_text("#!/bin/sh\necho 'E: Failed to fetch it' >&2\nexit 100\n")
    with pytest.raises(DeployError, match="build a bundle for Debian bookworm:\n  E: Failed to fetch it"):
        bundle.build(tmp_path, "bookworm", WANTED)


def test_reads_the_metadata_from_the_first_member(tmp_path: Path) -> None:
    path = archive(tmp_path / "mine.tar", ("bundle.json", ABOUT), ("Packages", b""))
    assert bundle.read(path).release == "bookworm"


def test_rejects_files_that_are_not_bundles(tmp_path: Path) -> None:
    other = archive(tmp_path / "other.tar", ("readme", b"hello"))
    text = tmp_path / "text.tar"
    text.write_text("no tar at all")
    for path in (other, text, tmp_path / "nowhere.tar"):
        with pytest.raises(PreflightError, match=f"{path} is not a bundle"):
            bundle.read(path)
