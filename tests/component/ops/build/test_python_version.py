"""The app's Python version follows from the inventory and from the app's own metadata."""

from __future__ import annotations

import io
import os
import tarfile
import zipfile
from pathlib import Path

import pytest

from clusterkit.ops.build import conda, interpreter, python_version, release, relocate, wheelhouse
from clusterkit.ops.build.python_version import Wanted
from clusterkit.ops.build.wheels import Target, own_target
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.state.sharing import layer
from tests.component.ops.build.test_release import cluster
from tests.component.ops.build.test_wheelhouse import wheel
from tests.support.servers.ports import free_ports

OWN = own_target()
OTHER = "3.12"


@pytest.mark.parametrize(
    ("wanted", "host", "shipped"),
    [
        (Wanted(), "3.11", None),
        (Wanted(required=">=3.12"), "3.13", None),
        (Wanted(required=">=3.12"), "3.15", None),
        (Wanted(required=">=3.12"), "3.11", "3.12"),
        (Wanted(required=">=3.9,<3.13"), "3.14", "3.12"),
        (Wanted(required="~=3.11.4"), "3.11", "3.11"),
        (Wanted(required=">=3.6.*"), "3.11", None),
        (Wanted("3.13"), "3.13", None),
        (Wanted(required=">=3.15"), "3.13", "3.15"),
        (Wanted("3.14", preferred=("==3.12.*",)), "3.11", "3.14"),
        (Wanted(required=">=3.11", preferred=("==3.13.*",)), "3.11", "3.13"),
        (Wanted(preferred=(">=3.12", "==3.11.*")), "3.11", "3.12"),
        (Wanted(preferred=("==3.9.*",)), "3.13", None),
    ],
)
def test_ships_the_closest_version_unless_the_hosts_fits(
    wanted: Wanted, host: str, shipped: str | None
) -> None:
    target = wanted.on(Target(host, "x86_64"))
    assert (target.python, bool(target.shipped)) == (shipped or host, bool(shipped))


@pytest.mark.parametrize(
    ("wanted", "machine", "message", "next_step"),
    [
        (Wanted("3.11", ">=3.13"), "x86_64", "python is 3.11, and the app requires", "to 3.13 or 3.14"),
        (Wanted(required="<3.11"), "x86_64", "requires Python <3.11", "requires-python allow 3.11 or"),
        (Wanted("3.13"), "riscv64", "no Python for riscv64", "inventory to 3.11"),
    ],
)
def test_explains_why_no_version_fits(wanted: Wanted, machine: str, message: str, next_step: str) -> None:
    with pytest.raises(ReleaseError, match=message) as refused:
        wanted.on(Target("3.11", machine))
    assert next_step in refused.value.next_step


@pytest.mark.parametrize(
    ("text", "specifier"),
    [("3.12.4\n3.11\n", "==3.12.*"), ("# 3.11\ncpython@3.13", "==3.13.*"), ("pypy3.11", ""), ("system", "")],
)
def test_reads_the_version_file_of_the_repository(tmp_path: Path, text: str, specifier: str) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / ".python-version").write_text(text)
    assert python_version.of_version_file(tmp_path / "worker") == specifier


def test_asks_the_index_once_for_a_requirements_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    published = wheel(tmp_path, "shop", "3", python=">=3.99")
    assert python_version.of_packages(("shop==3", "loose>=1", "unknown==1"), tmp_path) == (">=3.99", "")
    published.unlink()
    assert python_version.of_packages(("shop==3",), tmp_path) == (">=3.99",)


def test_relocation_keeps_the_offsets_in_a_binary() -> None:
    content = b"\1/build/a:/build/b\0next\0"
    assert (
        relocate.replace_prefix(content, b"/build", b"/opt", binary=True)
        == b"\1/opt/a:/opt/b\0\0\0\0\0next\0"
    )
    with pytest.raises(ValueError, match="longer than 6 bytes"):
        relocate.replace_prefix(content, b"/build", b"/too/long", binary=True)


def test_reports_an_unreachable_channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(conda.MIRROR, f"http://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    pinned = interpreter.pinned("3.13", "aarch64")
    assert pinned
    with pytest.raises(ReleaseError, match=r"cannot get Python 3\.13\.\d+ from conda-forge") as refused:
        pinned.archive()
    assert conda.MIRROR in refused.value.next_step


def extension(folder: Path, **options: object) -> Path:
    """Write a project with one C module, both named after ``folder``. ``options`` go to `setup()`."""
    name = folder.name
    folder.mkdir()
    (folder / "module.c").write_text(
        f'#include <Python.h>\nstatic PyModuleDef module = {{PyModuleDef_HEAD_INIT, "{name}"}};\n'
        f"PyMODINIT_FUNC PyInit_{name}(void) {{ return PyModuleDef_Init(&module); }}\n"
    )
    (folder / "setup.py").write_text(
        "from setuptools import Extension, setup\n"
        f"setup(name={name!r}, version='1', ext_modules=[Extension({name!r}, ['module.c'])], **{options!r})\n"
    )
    return folder


@pytest.mark.long
def test_compiles_the_app_and_its_sdists_with_the_shipped_python(tmp_path: Path) -> None:
    sdist = tmp_path / "fast-1.tar.gz"
    with tarfile.open(sdist, "w:gz") as tar:
        tar.add(extension(tmp_path / "fast"), "fast-1")
    extension(
        tmp_path / "plain", python_requires=f"=={OTHER}.*", install_requires=[f"fast @ {sdist.as_uri()}"]
    )
    settings = cluster(tmp_path, "plain")
    built = release.build(settings, [OWN])
    assert wheelhouse.shipped_python(built.archives[OWN]) == OTHER
    digits = OTHER.replace(".", "")
    for name in ("plain", "fast"):
        content = layer.read(built.archives[OWN], f"{name}-1-cp{digits}-cp{digits}-linux_{OWN.machine}.whl")
        with zipfile.ZipFile(io.BytesIO(content)) as compiled:
            library = compiled.read(f"{name}.cpython-{digits}-{OWN.machine}-linux-gnu.so")
        search_path = Path(interpreter.executable(OTHER)).parents[1] / "lib"
        assert os.fsencode(search_path) not in library
    settings.python = OTHER
    assert not release.is_outdated(settings, built.id)
    settings.python = OWN.python
    assert release.is_outdated(settings, built.id)
