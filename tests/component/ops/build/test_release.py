"""Release ids, archives, caching and build errors."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.ops.build import release, wheelhouse
from clusterkit.ops.build.release import Release, Target, own_target
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model import app_source
from clusterkit.ops.state.sharing import layer
from clusterkit.runtime import __version__

ROOT = Path(__file__).resolve().parents[4]
OWN = own_target()
#: A Python version other than the running one.
OTHER = Target("3.13" if OWN.python != "3.13" else "3.12", "x86_64")


def cluster(tmp_path: Path, source: str, pool: str = "gevent") -> Any:
    """Return the cluster attributes that ``build`` reads. The wheel cache is shared between tests."""
    return SimpleNamespace(
        app=app_source(source, tmp_path),
        celery_app="plain:app",
        root=ROOT,
        state_dir=tmp_path / "state",
        traces="",
        python="",
        service_backend="systemd",
        worker_nodes=[SimpleNamespace(pool=pool, external=False)],
        dependency_overrides=(),
        app_setup="",
        working_directory="app",
        servers_only=False,
        dependency_groups=(),
        dependency_files=(),
        exclude_packages=(),
        env_file=(),
        include_ignored=(),
        command=lambda words: f"clusterkit {words}",
    )


def build(tmp_path: Path, source: str, *targets: Target) -> Release:
    return release.build(cluster(tmp_path, source), targets or [OWN])


def names(archive: Path) -> list[str]:
    with tarfile.open(archive) as tar:
        return tar.getnames()


@pytest.fixture
def project(tmp_path: Path) -> Path:
    return make_project(tmp_path)


@pytest.fixture(scope="module")
def first_build(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("built")
    make_project(folder)
    build(folder, "plain")
    return folder


@pytest.fixture
def built(first_build: Path, tmp_path: Path) -> tuple[Path, Release]:
    """A build folder and its release for the running Python. It is a copy, because later builds prune it."""
    folder = shutil.copytree(first_build, tmp_path / "built")
    return folder, build(folder, "plain")


def make_project(parent: Path) -> Path:
    folder = parent / "plain"
    folder.mkdir()
    (folder / "plain.py").write_text("colour = 'red'\n")
    (folder / "pyproject.toml").write_text(
        '[build-system]\nrequires = ["setuptools>=80"]\nbuild-backend = "setuptools.build_meta"\n'
        '[project]\nname = "plain"\nversion = "1"\n[tool.setuptools]\npy-modules = ["plain"]\n'
    )
    return folder


def test_same_contents_give_the_same_release(project: Path, tmp_path: Path) -> None:
    first = build(tmp_path, "plain")
    os.utime(project / "plain.py", (0, 1_000_000_000))
    (project / ".env").write_text("NOTE=no part of the release")
    assert build(tmp_path, "plain") == first
    (project / "plain.py").write_text("colour = 'blue'\n")
    assert build(tmp_path, "plain").id != first.id


def test_dependencies_are_resolved_again_only_when_the_requirements_change(
    project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = names(build(tmp_path, "plain").archives[OWN])
    file = project / "pyproject.toml"
    (project / "plain.py").write_text("colour = 'blue'\n")
    file.write_text(file.read_text().replace('version = "1"', 'version = "2"'))
    with monkeypatch.context() as patch:
        patch.delattr(wheelhouse, "pack")
        second = names(build(tmp_path, "plain").archives[OWN])
    assert set(first) ^ set(second) == {"plain-1-py3-none-any.whl", "plain-2-py3-none-any.whl"}
    file.write_text(file.read_text().replace('version = "2"', 'version = "2"\ndependencies = ["iniconfig"]'))
    assert any(name.startswith("iniconfig-") for name in names(build(tmp_path, "plain").archives[OWN]))


@pytest.mark.long
def test_a_second_checkout_is_released_with_its_own_sibling_projects(project: Path, tmp_path: Path) -> None:
    for checkout, version in (("first", "1"), ("second", "2")):
        app, shared = (shutil.copytree(project, tmp_path / checkout / name) for name in ("plain", "shared"))
        text = (project / "pyproject.toml").read_text()
        (shared / "pyproject.toml").write_text(
            text.replace('name = "plain"', 'name = "shared"').replace(
                'version = "1"', f'version = "{version}"'
            )
        )
        (app / "pyproject.toml").write_text(
            text.replace('version = "1"', 'version = "1"\ndependencies = ["shared"]')
            + '\n[tool.uv.sources]\nshared = {path = "../shared"}\n'
        )
        (app / "plain.py").write_text(f"checkout = '{checkout}'\n")
        assert f"shared-{version}-py3-none-any.whl" in names(
            build(tmp_path, f"{checkout}/plain").archives[OWN]
        )


def test_caches_the_runtime_wheel_for_all_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    wheel = release.runtime_wheel(ROOT)
    monkeypatch.setattr(release, "app_wheel", None)
    assert release.runtime_wheel(ROOT) == wheel


def test_archive_has_everything_a_host_installs(built: tuple[Path, Release]) -> None:
    found = names(built[1].archives[OWN])
    for wanted in (
        "plain-1-",
        "celery_clusterkit_runtime-",
        "celery-5.7",
        "helpers/flower-",
        "requirements.txt",
    ):
        assert any(name.startswith(wanted) for name in found), wanted
    assert not [name for name in found if name.startswith(("flower", "tornado", "helpers/gevent", "python/"))]


@pytest.mark.parametrize("source", ["requirements.txt", "dependencies", "uv"])
def test_app_that_requires_the_runtime_gets_this_runtime(project: Path, tmp_path: Path, source: str) -> None:
    settings = project / "pyproject.toml"
    required = 'dependencies = ["celery-clusterkit-runtime[django]>=0.5"]'
    text = settings.read_text().replace("[tool", f"{required}\n[tool")
    if source == "uv":
        text += f'[tool.uv.sources]\ncelery-clusterkit-runtime = {{path = "{release.RUNTIME}"}}\n'
    settings.write_text(text)
    if source == "requirements.txt":
        settings.unlink()
        with zipfile.ZipFile(tmp_path / "celery_clusterkit_runtime-9-py3-none-any.whl", "w") as impostor:
            metadata = "Metadata-Version: 2.1\nName: celery-clusterkit-runtime\nVersion: 9\n"
            impostor.writestr("celery_clusterkit_runtime-9.dist-info/METADATA", metadata)
        (project / source).write_text(f"--find-links {tmp_path}\nCelery_Clusterkit_Runtime\n")
    found = wheelhouse.versions(build(tmp_path, "plain").archives[OWN])
    assert str(found["celery-clusterkit-runtime"]) == __version__


def test_one_release_has_an_archive_per_python(
    built: tuple[Path, Release], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, alone = built
    both = build(folder, "plain", OWN, OTHER)
    assert names(both.archives[OWN]) == names(alone.archives[OWN])
    compiled = [name for name in names(both.archives[OTHER]) if name.startswith("gevent-")]
    assert len(compiled) == 1
    assert f"-cp{OTHER.python.replace('.', '')}-" in compiled[0]
    # A cached release needs no build.
    monkeypatch.setattr(release, "wheelhouse", None)
    monkeypatch.setattr(release, "wheels", None)
    assert build(folder, "plain", OTHER, OWN) == both


def test_rejects_a_wheel_compiled_for_another_python(tmp_path: Path) -> None:
    wheel = f"fast-1-{str(OWN).partition('-')[0]}-{str(OWN).partition('-')[0]}-linux_x86_64.whl"
    with zipfile.ZipFile(tmp_path / wheel, "w") as archive:
        archive.writestr("fast.so", "machine code")
    with pytest.raises(ReleaseError, match=f"{wheel} is not pure Python.*Python {OTHER.python} on x86_64"):
        build(tmp_path, wheel, OTHER)


def test_rejects_clusterkit_itself_as_the_app(tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="is clusterkit itself") as refused:
        build(tmp_path, str(ROOT))
    assert "app_source: tasks" in refused.value.next_step


def test_rejects_an_invalid_wheel_file_name(tmp_path: Path) -> None:
    (tmp_path / "latest.whl").touch()
    with pytest.raises(ReleaseError, match=r"app_source: Invalid wheel filename .*latest"):
        build(tmp_path, "latest.whl")


def test_rejects_a_missing_source(tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="nowhere does not exist"):
        build(tmp_path, "nowhere")


def test_reports_a_version_that_the_runtime_does_not_support(tmp_path: Path) -> None:
    with pytest.raises(
        ReleaseError, match=r"(?s)no version of redis .*clusterkit-runtime\S* depends on redis"
    ):
        build(tmp_path, "redis==4.6.0")


@pytest.mark.long
def test_advises_a_newer_version_of_a_package_with_invalid_metadata(tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match=r"(?s)invalid metadata.*require a newer version of celery"):
        build(tmp_path, "celery==4.4.7")


def test_a_release_has_only_the_packages_of_its_pools(built: tuple[Path, Release]) -> None:
    folder, with_gevent = built
    optional = {"gevent", "greenlet", "eventlet", "httpx", "pydantic"}
    assert optional & wheelhouse.versions(with_gevent.archives[OWN]).keys() == {"gevent", "greenlet"}
    without = release.build(cluster(folder, "plain", "prefork"), [OWN])
    assert not optional & wheelhouse.versions(without.archives[OWN]).keys()
    release.check_pools(cluster(folder, "plain"), with_gevent)
    with pytest.raises(ReleaseError, match=f"release {without.id} was built without gevent"):
        release.check_pools(cluster(folder, "plain"), without)
    assert release.is_outdated(cluster(folder, "plain"), without.id)


def test_an_override_makes_a_new_release(built: tuple[Path, Release]) -> None:
    changed = cluster(built[0], "plain")
    changed.dependency_overrides = ("redis==5.2.1",)
    assert release.is_outdated(changed, built[1].id)
    made = release.build(changed, [OWN])
    assert wheelhouse.versions(made.archives[OWN])["redis"] == "5.2.1"
    assert not release.is_outdated(changed, made.id)


def _unpackaged(tmp_path: Path, source: str = "plain", **keys: object) -> Any:
    """Return a cluster whose app has `package = false`. It requires only packages in clusterkit's cache."""
    (tmp_path / "plain").mkdir(exist_ok=True)
    (tmp_path / "plain" / "pyproject.toml").write_text(
        '[build-system]\nrequires = ["no-such-backend"]\n[tool.uv]\npackage = false\n'
        '[project]\nname = "plain"\nversion = "1"\ndependencies = ["flower", "uWSGI==0.0.404"]\n'
        'optional-dependencies = {green = ["greenlet"]}\n'
        '[dependency-groups]\nDev_Tools = ["dnspython"]\nother = ["gevent"]\n'
    )
    settings = cluster(tmp_path, source, "prefork")
    vars(settings).update({"exclude_packages": ("uwsgi",), **keys})
    return settings


def test_installs_groups_and_extras_and_leaves_out_excluded_packages(tmp_path: Path) -> None:
    optional = {"flower", "tornado", "uwsgi", "dnspython", "gevent", "greenlet"}
    before = release.build(_unpackaged(tmp_path), [OWN])
    assert optional & wheelhouse.versions(before.archives[OWN]).keys() == {"flower", "tornado"}
    for keys in (
        {"dependency_groups": ("other",)},
        {"exclude_packages": ()},
        {"app_setup": "a:b"},
        {"working_directory": "state"},
    ):
        assert release.is_outdated(_unpackaged(tmp_path, "plain", **keys), before.id)
    changed = _unpackaged(
        tmp_path, "plain[green]", dependency_groups=("dev-tools",), exclude_packages=("uWSGI", "Flower")
    )
    after = release.build(changed, [OWN])
    assert optional & wheelhouse.versions(after.archives[OWN]).keys() == {"dnspython", "greenlet"}
    assert not release.is_outdated(changed, after.id)


def test_dependency_groups_alone_are_enough(tmp_path: Path) -> None:
    settings = _unpackaged(tmp_path, exclude_packages=())
    (tmp_path / "plain" / "pyproject.toml").write_text('[dependency-groups]\nmain = ["dnspython"]\n')
    with pytest.raises(ReleaseError) as refused:
        release.build(settings, [OWN])
    assert "set `dependency_groups`" in refused.value.next_step
    settings.dependency_groups = ("main",)
    assert "dnspython" in wheelhouse.versions(release.build(settings, [OWN]).archives[OWN])


@pytest.mark.long
def test_a_changed_group_of_a_package_makes_a_new_release(tmp_path: Path, project: Path) -> None:
    settings, text = cluster(tmp_path, "plain", "prefork"), (project / "pyproject.toml").read_text()
    settings.dependency_groups = ("dev",)
    for package in ("dnspython", "greenlet"):
        (project / "pyproject.toml").write_text(f'{text}[dependency-groups]\ndev = ["{package}"]\n')
        found = wheelhouse.versions(release.build(settings, [OWN]).archives[OWN])
        assert found.keys() & {"dnspython", "greenlet"} == {package}


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"dependency_groups": ("others",)}, "the app has no group 'others'. Did you mean 'other'"),
        ({"exclude_packages": ("uwsgi", "flowr")}, "nothing in the release requires flowr\n"),
        ({"exclude_packages": ("uwsgi", "kombu")}, "workers cannot run without kombu\n"),
    ],
)
def test_refuses_a_wrong_group_or_excluded_package(
    tmp_path: Path, keys: dict[str, Any], problem: str
) -> None:
    with pytest.raises(ReleaseError, match=problem):
        release.build(_unpackaged(tmp_path, **keys), [OWN])


def test_a_release_calls_its_setup_function_before_it_imports_the_app(tmp_path: Path) -> None:
    (tmp_path / "plain").mkdir()
    (tmp_path / "plain" / "requirements.txt").touch()
    (tmp_path / "plain" / "boot.py").write_text("def setup():\n    global NAME\n    NAME = 'ready'\n")
    (tmp_path / "plain" / "plain.py").write_text(
        "import boot, celery\napp = celery.Celery()\n@app.task(name=boot.NAME)\ndef work(): pass\n"
    )

    def check(setup: str) -> subprocess.CompletedProcess[str]:
        settings = cluster(tmp_path, "plain", "prefork")
        settings.app_setup = setup
        made = release.build(settings, [OWN])
        wheel = "clusterkit_release-0-py3-none-any.whl"
        (tmp_path / wheel).write_bytes(layer.read(made.archives[OWN], wheel))
        command = [sys.executable, "-m", "clusterkit.runtime.release.manifest", "plain:app"]
        variables = {"PYTHONPATH": f"{tmp_path / wheel}:{tmp_path / 'plain'}"}
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    assert "ready" in json.loads(check("boot:setup").stdout)["tasks"]
    assert "app_setup: the module boot has no function set_up" in check("boot:set_up").stderr


def test_builds_requirements_with_or_without_a_settings_folder(tmp_path: Path) -> None:
    for version in ("2.0.0", "2.1.0"):
        archive = build(tmp_path, f"iniconfig=={version}").archives[OWN]
        assert wheelhouse.versions(archive)["iniconfig"] == version
    (tmp_path / "config").mkdir()
    (tmp_path / "config" / "settings.py").touch()
    archive = build(tmp_path, "iniconfig==2.0.0 + config").archives[OWN]
    assert wheelhouse.versions(archive)["iniconfig"] == "2.0.0"
    assert b"app-source/settings.py" in archive.read_bytes()
