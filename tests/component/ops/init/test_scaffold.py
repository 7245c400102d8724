"""The files that `clusterkit init` writes."""

from __future__ import annotations

import re
import shutil
import socket
import sys
import zipfile
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from clusterkit.entry import make
from clusterkit.entry.main import app
from clusterkit.extras.lab import lab as labs
from clusterkit.extras.lab.machines import Lab
from clusterkit.ops.build.tools import run
from clusterkit.ops.init import scaffold
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import PORT_OFFSETS
from clusterkit.runtime.errors import BadInputError
from tests.support.checks import actionlint
from tests.unit.ops.build.test_app_wheel import git, write
from tests.unit.ops.init.test_detect import APP, QUEUES
from tests.unit.ops.inventory.test_schema import errors

PACKAGE = '[build-system]\nrequires = ["setuptools"]\n[project]\nname = "shop"\nversion = "1"'
WORKFLOW = ".github/workflows/clusterkit.yml"


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    files = {"jobs/shop.py": APP + QUEUES, "jobs/requirements.txt": "celery", "runtime.txt": "python-3.12.1"}
    write(tmp_path / "shop", **files)
    return tmp_path / "shop"


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("name", ["local", "production", "compose", "lab"])
def test_inventories_load_after_the_project_has_moved(shop: Path, name: str) -> None:
    assert scaffold.init(shop).warnings == []
    labs._write_inventory(Lab("lab", shop), {"h1": "192.0.2.1"})
    moved = shop.rename(shop.with_name("moved"))
    cluster = loader.load(name, moved)
    assert (cluster.celery_app, cluster.app.location) == ("shop:app", str(moved / "jobs"))
    assert (cluster.python, cluster.warnings) == ("3.12", ())
    assert cluster.derivation
    assert cluster.derivation.listed == ("urgent",)


def test_an_app_from_an_index_needs_no_code(tmp_path: Path) -> None:
    for name, package in (("", "shop==1.2"), ("shop.celery", "shop"), ("shop.celery", "shop==?")):
        with pytest.raises(BadInputError, match="--package"):
            scaffold.init(tmp_path, name, package=package)
    assert not contents(tmp_path)
    assert scaffold.init(tmp_path, "shop.celery", package="shop[a,b]>=1.2,<2").warnings == []
    source = loader.load("local", tmp_path).app
    assert (source.kind, source.requirements) == ("index", ("shop[a,b]>=1.2,<2",))


def test_files_and_their_commented_examples_match_the_schemas_that_they_name(shop: Path) -> None:
    scaffold.init(shop)
    files = list(shop.rglob("*.yml"))
    assert len(files) == 7
    for file in files:
        text = re.sub(r"^# ([a-z_]+: )", r"\1", file.read_text(), flags=re.MULTILINE)
        file.write_text(text)
        assert "docs/" not in text  # the project has no such folder
        assert errors(file.parent / text.splitlines()[0].partition("$schema=")[2], text) == []
    production = loader.load("production", shop)
    assert production.operator_networks
    assert (len(production.group("monitors")), list(production.alerts.called)) == (2, ["slack", "heartbeat"])


@pytest.mark.parametrize("name", ["local", "production"])
def test_one_cluster_can_use_existing_servers(shop: Path, name: str) -> None:
    scaffold.init(shop, existing=name)
    for cluster in (loader.load(name, shop) for name in ("local", "production")):
        assert cluster.own_broker == cluster.own_store == bool(cluster.group("brokers"))
        assert cluster.own_broker == (cluster.name != name)
    with pytest.raises(BadInputError, match="init does not create a cluster of that name"):
        scaffold.init(shop, existing=name)


def test_never_overwrites_a_file(shop: Path) -> None:
    own = {".gitignore": "*.log", "deploy/clusters/shared.yml": "# mine", WORKFLOW: "# mine"}
    write(shop, **own)
    scaffold.init(shop, github=True)
    assert {name: (shop / name).read_text().splitlines()[0] for name in own} == own
    shutil.rmtree(shop / "deploy/clusters/production")
    before = contents(shop)
    assert set(scaffold.init(shop, github=True).files.values()) == {"kept"}
    assert contents(shop) == before


def test_git_ignores_state_and_plain_secrets_but_not_the_vault(shop: Path) -> None:
    git(shop, "init")
    scaffold.init(shop)
    ignored = [".cluster/production/vault-password", "deploy/clusters/production/secrets.yml"]
    assert (
        run(["git", "check-ignore", *ignored, "deploy/clusters/production/vault.yml"], "", shop).split()
        == ignored
    )


@pytest.mark.parametrize(("name", "error"), [("", "found no Celery app"), ("a/b.py", "Did you mean 'a.b'")])
def test_writes_nothing_without_an_app(tmp_path: Path, name: str, error: str) -> None:
    with pytest.raises(BadInputError, match=error):
        scaffold.init(tmp_path, name)
    assert list(tmp_path.iterdir()) == []


def test_warns_about_missing_requirements(shop: Path) -> None:
    (shop / "jobs/requirements.txt").unlink()
    output = CliRunner().invoke(app, ["init", str(shop)]).output
    assert "write a requirements.txt" in output
    assert "clusterkit run -- COMMAND" in " ".join(output.split())


@pytest.mark.parametrize("module", ["shop/__init__.py", "shop.py"])
def test_setuptools_still_discovers_only_the_app(tmp_path: Path, module: str) -> None:
    write(tmp_path, **{"pyproject.toml": PACKAGE, module: APP})
    scaffold.init(tmp_path)
    run(["uv", "build", "--wheel", "--no-build-isolation", "--python", sys.executable], "building", tmp_path)
    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as wheel:
        assert [name for name in wheel.namelist() if ".dist-info" not in name] == [module]


def test_skips_the_ports_of_a_running_cluster(shop: Path) -> None:
    ports = [base + offset for base in scaffold.PORT_BASES for offset in PORT_OFFSETS.values()]
    assert len(set(ports)) == len(ports)
    taken = scaffold._port_base(shop) + PORT_OFFSETS["amqp"]
    with socket.create_server(("127.0.0.1", taken)):
        scaffold.init(shop)
    assert loader.load("local", shop).ports.amqp != taken


@pytest.mark.parametrize("folder", [".cluster", "deploy/clusters"])
def test_second_run_updates_only_outdated_schemas(shop: Path, folder: str) -> None:
    scaffold.init(shop)
    assert not list(shop.glob("deploy/**/*.json"))
    schema = (shop / ".cluster/settings.schema.json").rename(shop / folder / "settings.schema.json")
    before = contents(shop)
    schema.write_text("{}")
    result = CliRunner().invoke(app, ["init", str(shop)])
    assert result.exit_code == 0
    assert contents(shop) == before


def test_workflow_runs_valid_commands_in_the_project_on_the_default_branch(shop: Path) -> None:
    git(shop.parent, "init")
    git(shop.parent, "symbolic-ref", "refs/remotes/origin/HEAD", "refs/remotes/origin/trunk")
    scaffold.init(shop, github=True)
    text = (shop.parent / WORKFLOW).read_text()
    step = yaml.safe_load(text)["jobs"]["deploy"]["steps"][-1]
    assert "branches: [trunk]" in text
    assert step["working-directory"] == "shop"
    commands = dict(re.findall(r"clusterkit (?:cluster )?(\w+) ([\w -]+)", step["run"]))
    assert list(commands) == ["plan", "up"]
    assert "clusterkit up " in step["run"]
    for verb, arguments in commands.items():
        make.targets()[f"cluster-{verb}"].make_context(verb, arguments.split())


def test_actionlint_accepts_the_workflow(shop: Path) -> None:
    scaffold.init(shop, github=True)
    text = (shop / WORKFLOW).read_text()
    assert actionlint.problems(text) == ""
    assert "undefined variable" in actionlint.problems(text.replace("vars.", "variables."))
