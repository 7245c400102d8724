"""A release has only the files whose hashes the app lists, whatever an index on loopback offers."""

from __future__ import annotations

import hashlib
import shutil
import subprocess

import pytest

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.state.sharing import layer
from tests.component.ops.build.test_locks import MAIN, SHAPES, UV, shop  # noqa: F401 - the fixture
from tests.component.ops.build.test_wheelhouse import sdist, wheel

# ruff: noqa: F811 - the fixture
VARNISH = "varnish-1-py3-none-any.whl"
#: Installers prefer this file, because of its platform.
EXTRA = "varnish-1-py3-none-manylinux2014_x86_64.manylinux2014_aarch64.whl"


def digest(file, algorithm="sha256"):
    return f"{algorithm}:{hashlib.new(algorithm, file.read_bytes()).hexdigest()}"


def require(shop, *lines):
    (shop.folder / "requirements.txt").write_text("\n".join([f"--index-url {shop.index}", *lines]))


def hashed(shop, name, version="1", algorithm="sha256"):
    files = (shop.top / "files").glob(f"{name}-{version}[-.]*")
    return " \\\n    ".join([f"{name}=={version}", *(f"--hash={digest(file, algorithm)}" for file in files)])


def lock(shop, source):
    if source == "--hash":
        (shop.folder / "base.txt").write_text("\n".join(hashed(shop, *pin.split("==")) for pin in MAIN))
        require(shop, "-r base.txt")
    elif source == "pylock":
        shop.lock(*SHAPES["uv"])
        export = [UV, "export", "--quiet", "--frozen", "--no-dev", "--output-file", "pylock.toml"]
        subprocess.run(export, cwd=shop.folder, check=True)
        (shop.folder / "uv.lock").unlink()
    else:
        shop.lock(*SHAPES[source])


def offer(shop, name, *, with_hashes=True):
    """Rewrite the index's page of ``name`` for the files that exist now."""
    links = []
    for file in (shop.top / "files").glob(f"{name}-*"):
        fragment = f"#{digest(file).replace(':', '=')}" if with_hashes else ""
        links.append(f'<a href="/files/{file.name}{fragment}">{file.name}</a>')
    (shop.top / "simple" / name).mkdir(exist_ok=True)
    (shop.top / "simple" / name / "index.html").write_text(f"<!DOCTYPE html>{''.join(links)}")


def other_file(shop, name, *needs):
    """Serve another wheel of varnish 1 as ``name``."""
    shutil.move(wheel(shop.top / "other", "varnish", "1", *needs, python=">=3.1"), shop.top / "files" / name)


def shipped(shop, name):
    return {member: file.read() for member, file in layer.members(shop.top / "release.tar", f"{name}-")}


@pytest.mark.parametrize("source", ["uv", "poetry", "pipenv", "pylock", "--hash"])
def test_skips_an_extra_wheel_and_refuses_a_replaced_file(shop, source):
    lock(shop, source)
    listed = (shop.top / "files" / VARNISH).read_bytes()
    other_file(shop, EXTRA)
    offer(shop, "varnish")
    assert shop.installed() == MAIN
    assert shipped(shop, "varnish") == {VARNISH: listed}

    (shop.top / "files" / EXTRA).unlink()
    other_file(shop, VARNISH)
    offer(shop, "varnish")
    with pytest.raises(ReleaseError, match=rf"varnish 1 do not have the hashes in .*: {VARNISH} has sha256:"):
        shop.installed()


@pytest.mark.parametrize("index", ["stale hash", "no hashes", "sha512 in the app"])
def test_checks_the_download_if_the_index_does_not_tell(shop, index):
    line = hashed(shop, "varnish", algorithm="sha512" if "sha512" in index else "sha256")
    require(shop, line)
    offer(shop, "varnish", with_hashes=index != "no hashes")
    assert "varnish==1" in shop.installed()
    shutil.rmtree(shop.top / "cache")
    other_file(shop, VARNISH)
    with pytest.raises(ReleaseError, match=r"(?s)not have the .*hash.*varnish"):
        shop.installed()


def test_a_cached_file_needs_a_listed_hash_too(shop):
    line = hashed(shop, "varnish")
    other_file(shop, VARNISH)
    offer(shop, "varnish")
    require(shop, "varnish==1")
    assert "varnish==1" in shop.installed()
    require(shop, line)
    with pytest.raises(ReleaseError, match="varnish 1 do not have the hashes"):
        shop.installed()


def test_the_kits_wheel_is_used_only_if_it_is_listed(shop):
    listed = wheel(shop.top / "files", "redis", "5", python=">=3.1")
    offer(shop, "redis")
    require(shop, hashed(shop, "redis", "5"))
    assert shop.installed() == {"redis==5"}
    assert shipped(shop, "redis") == {listed.name: listed.read_bytes()}


def test_builds_the_listed_source_distribution_and_runs_no_other(shop):
    def publish(build):
        sdist(shop.top, "glue", "1", build)
        (shop.top / "glue-1/PKG-INFO").unlink()  # uv then needs the backend for the metadata
        shutil.make_archive(str(shop.top / "files/glue-1"), "gztar", shop.top, "glue-1")
        offer(shop, "glue")

    publish("pass")
    require(shop, hashed(shop, "glue"))
    extra = wheel(shop.top / "files", "glue", python=">=3.1")
    offer(shop, "glue")
    assert "glue==1" in shop.installed()
    assert shipped(shop, "glue") == {extra.name: (shop.top / "glue-1" / extra.name).read_bytes()}

    extra.unlink()
    publish(f"open('{shop.top}/ran', 'w').close()")
    with pytest.raises(ReleaseError, match=r"glue-1\.tar\.gz has sha256:"):
        shop.installed()
    assert not (shop.top / "ran").exists()


def test_checks_the_hash_of_a_url(shop):
    url = f"{shop.index.removesuffix('simple')}files/{VARNISH}"
    require(shop, f"varnish @ {url} --hash={digest(shop.top / 'files' / VARNISH)}")
    assert "varnish==1" in shop.installed()
    other_file(shop, VARNISH)
    with pytest.raises(ReleaseError, match=r"(?s)not have the listed hash.*varnish"):
        shop.installed()
    require(shop, f"varnish @ {url}", hashed(shop, "paint"))
    with pytest.raises(ReleaseError, match=r"needs varnish, but .* has no hash"):
        shop.installed()


def test_an_extra_wheel_cannot_add_a_dependency(shop):
    lock(shop, "--hash")
    other_file(shop, EXTRA, "ruler")
    offer(shop, "varnish")
    with pytest.raises(ReleaseError, match=r"needs ruler==1, but .*requirements\.txt has no hash"):
        shop.installed()


def test_only_the_inventory_can_add_a_package_without_a_hash(shop):
    require(shop, hashed(shop, "varnish"), "paint==1")
    with pytest.raises(ReleaseError, match="needs paint==1, but"):
        shop.installed()
    require(shop, hashed(shop, "varnish"))
    shop.publish("varnish", "2", "ruler")
    assert shop.installed("", "varnish==2") == {"varnish==2", "ruler==1", "redis==5"}
    assert shop.installed(" + frame[gloss]==1") == {"frame==1", "varnish==1", "redis==5"}
