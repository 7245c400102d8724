"""The wheel works without a checkout."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import zipfile
from importlib.metadata import distributions
from pathlib import Path

import pexpect
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clusterkit.runtime import __version__
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT

FOLDERS = ("ansible", "compose", "deploy/clusterkit/runtime", "docs", "requirements")
WHEEL = f"celery_clusterkit-{__version__}-py3-none-any.whl"


def run(*command: str | Path, cwd: Path, code: int = 0, **variables: str) -> str:
    environment = {**ENVIRONMENT, "UV_CACHE_DIR": str(ROOT / ".venv/cache"), **variables}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def tracked(*paths: str) -> list[str]:
    return run("git", "ls-files", *paths, cwd=ROOT).splitlines()


def built(folder: Path, *command: str | Path) -> Path:
    """Return the `dist/` that ``command`` writes in a used checkout, which is then deleted."""
    kit = folder / "kit"
    for name in tracked():
        (kit / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, kit / name, follow_symlinks=False)
    for name in ("deploy/clusters/compose", "deploy/clusterkit/runtime/build", "ansible/.ansible"):
        (kit / name).mkdir(exist_ok=True)
        (kit / name / "leftover.yml").touch()
    (kit / ".venv").symlink_to(ROOT / ".venv")
    run(*command, cwd=kit)
    shutil.move(kit / "dist", folder)
    shutil.rmtree(kit)
    return folder / "dist"


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output of `make dist`. Only a release needs it, so its tests are long."""
    return built(tmp_path_factory.mktemp("dist"), "make", "dist", "--assume-old=.venv/.ready")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The command's wheel, which uv builds from the sdist."""
    command = (BIN / "uv", "build", "--no-build-isolation", "--python", sys.executable)
    return built(tmp_path_factory.mktemp("wheel"), *command) / WHEEL


@pytest.fixture(scope="module")
def tool(wheel: Path) -> Path:
    """The virtual environment that `uv tool install` creates."""
    folder = wheel.parents[1]
    options = ("--python", sys.executable)
    run(
        BIN / "uv",
        "tool",
        "install",
        *options,
        f"{wheel}[pinned,compare]",
        cwd=folder,
        UV_TOOL_DIR=f"{folder}/tools",
        UV_TOOL_BIN_DIR=f"{folder}/bin",
    )
    return folder / "tools/celery-clusterkit"


def test_the_documented_installation_gets_the_tested_version_of_every_package(tool):
    lines = (ROOT / "requirements/control.txt").read_text().splitlines()
    pins = [Requirement(line.rstrip(" \\")) for line in lines if "==" in line]
    tested = {f"{pin.name}{pin.specifier}" for pin in pins if not pin.marker or pin.marker.evaluate()}
    packages = distributions(path=[str(path) for path in tool.glob("lib/*/site-packages")])
    installed = {f"{canonicalize_name(package.name)}=={package.version}" for package in packages}
    assert installed - tested == {f"celery-clusterkit=={__version__}"}
    (metadata,) = tool.glob("lib/*/site-packages/celery_clusterkit-*/METADATA")
    assert all(f"Requires-Dist: {pin}" in metadata.read_text() for pin in installed & tested)


@pytest.mark.long
@pytest.mark.release
def test_dist_has_checksums_of_the_sdist_and_of_each_wheel_and_sbom(dist: Path) -> None:
    names = [f"celery_clusterkit{part}-{__version__}" for part in ("", "_runtime")]
    files = {
        f"{names[0]}.tar.gz",
        *(name + end for name in names for end in ("-py3-none-any.whl", ".cdx.json")),
    }
    assert {path.name for path in dist.iterdir()} == {*files, "SHA256SUMS"}
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=dist, LC_ALL="C")
    assert set(checked.splitlines()) == {f"{name}: OK" for name in files}


@pytest.mark.long
@pytest.mark.release
@pytest.mark.parametrize(("name", "has_ansible"), [("clusterkit", True), ("clusterkit_runtime", False)])
def test_sbom_lists_the_pinned_dependencies(dist: Path, name: str, has_ansible: bool) -> None:
    text = (dist / f"celery_{name}-{__version__}.cdx.json").read_text()
    sbom = json.loads(text)
    versions = {component["name"]: component["version"] for component in sbom["components"]}
    assert sbom["metadata"]["component"]["version"] == __version__
    assert f"\nkombu=={versions['kombu']} " in (ROOT / "requirements/control.txt").read_text()
    assert ("ansible-core" in versions) == has_ansible
    assert "file://" not in text


def test_wheel_has_the_kits_files_and_no_leftovers(wheel: Path) -> None:
    wanted = {
        name.removeprefix("deploy/"): name
        for name in tracked("deploy/clusterkit", "deploy/pytest_clusterkit.py", ":!deploy/clusterkit/runtime")
    }
    data = tracked("deploy/clusters/compare", "deploy/clusters/compose", *FOLDERS)
    wanted |= {f"clusterkit/_kit/{name}": name for name in data}
    with zipfile.ZipFile(wheel) as archive:
        packed = {name for name in archive.namelist() if ".dist-info/" not in name}
        assert packed == {*wanted, "celery_clusterkit.pth"}
        assert [name for name in wanted if archive.read(name) != (ROOT / wanted[name]).read_bytes()] == []
        assert archive.getinfo("clusterkit/_kit/compose/images/start").external_attr >> 16 & 0o111


def test_wheel_has_a_readme_classifiers_a_licence_and_types(wheel: Path) -> None:
    package = zipfile.Path(wheel)
    folder = package / f"celery_clusterkit-{__version__}.dist-info"
    metadata = (folder / "METADATA").read_text(encoding="utf-8")
    assert (ROOT / "README.md").read_text() in metadata
    assert "Classifier: Framework :: Celery\n" in metadata
    assert (folder / "licenses/LICENSE").read_bytes() == (ROOT / "LICENSE").read_bytes()
    assert (package / "clusterkit/ops/py.typed").exists()


@pytest.mark.long
@pytest.mark.release
def test_command_and_library_share_an_environment_and_are_removed_separately(
    dist: Path, tmp_path: Path
) -> None:
    def pip(*arguments: str | Path) -> None:
        run(BIN / "uv", "pip", *arguments, "--python", "env", cwd=tmp_path)

    library, scripts = next(dist.glob("*_runtime-*.whl")), tmp_path / "env/bin"
    run(BIN / "uv", "venv", "--python", sys.executable, "env", cwd=tmp_path)
    pip("install", "-c", ROOT / "requirements/control.txt", dist / WHEEL, library)
    assert __version__ in run(scripts / "clusterkit", "--version", cwd=tmp_path)

    (module,) = tmp_path.glob("env/lib/*/site-packages/clusterkit/runtime/__init__.py")
    module.unlink()  # a hard link into uv's cache
    module.write_text('__version__ = "0.1"')
    assert "celery-clusterkit-runtime 0.1," in run(scripts / "clusterkit", "--version", cwd=tmp_path, code=4)

    pip("uninstall", "celery-clusterkit-runtime")
    assert __version__ in run(scripts / "clusterkit", "--version", cwd=tmp_path)
    assert "optional packages ppft" in run(scripts / "clusterkit", "compare", cwd=tmp_path, code=4)

    pip("install", library)
    pip("uninstall", "celery-clusterkit")
    run(scripts / "python", "-c", "from clusterkit.runtime import configure", cwd=tmp_path)


def test_builds_and_runs_playbooks_without_writing_to_the_installation(tool: Path, tmp_path: Path) -> None:
    def files() -> dict[Path, float]:
        paths = (path for path in tool.rglob("*") if "__pycache__" not in path.parts)
        return {path: path.is_file() and path.stat().st_mtime for path in paths}

    before, command = files(), tool / "bin/clusterkit"
    run(command, "compare", "math:sqrt", "--args=[4]", "-n1", "--only=plain", "--repeats=1", cwd=tmp_path)
    run(command, "cluster", "destroy", "--cluster", "compare", "--yes", cwd=tmp_path)
    assert (tmp_path / ".cluster/.ansible").is_dir()
    build = "from clusterkit.ops.build import release; print(release.runtime_wheel(release.Path.cwd()))"
    assert "celery_clusterkit_runtime-" in run(tool / "bin/python", "-c", build, cwd=tmp_path)
    assert files() == before


def test_hints_name_commands_and_files_that_exist(tool: Path, tmp_path: Path) -> None:
    command = tool / "bin/clusterkit"
    shutil.copytree(ROOT / "deploy/clusters/local", tmp_path / "deploy/clusters/local")
    (tmp_path / "tasks").mkdir()
    hint = run(command, "submit", "--list", cwd=tmp_path, code=13)
    assert "clusterkit up" in hint
    assert "on the control machine" not in hint
    hint = run(command, "compose", "up", cwd=tmp_path, code=13)
    assert (tmp_path / hint.split()[-1]).read_bytes() == (ROOT / "docs/howto/compose.md").read_bytes()
    run("sh", "-c", hint.split("`")[1], cwd=tmp_path)
    assert "clusterkit compose up" in run(command, "status", "--cluster", "compose", cwd=tmp_path, code=13)


def test_bash_completes_commands_options_and_clusters(tool: Path, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "deploy/clusters/local", tmp_path / "deploy/clusters/production")
    environment = {"HOME": str(tmp_path), "PATH": f"{tool}/bin:/usr/bin:/bin", "TERM": "dumb"}
    with pexpect.spawn(
        "bash", cwd=tmp_path, env=environment, timeout=WAIT_TIMEOUT, dimensions=(24, 500)
    ) as bash:
        bash.sendline("clusterkit --install-completion; . ~/.bashrc; PS1=ready$((1 + 1))")
        bash.expect_exact("ready2")
        # Ctrl-A moves to the start of the line, so that the completed line is printed instead of run.
        bash.sendline("clusterkit clu\tpref\t--clu\tpro\t\x01printf '<%s>' ")
        bash.expect(r"<clusterkit>(\S*)ready2")
        assert bash.match[1] == b"<cluster><preflight><--cluster><production>"
