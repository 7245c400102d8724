"""Which clones may deploy after another one has, with real Git repositories and the hosts' shared state."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.records.releases import Record
from tests.component.ops.state.sharing.test_shared import changing
from tests.unit.ops.conftest import HOSTS, SETTINGS, Inventory

WITH_H4 = HOSTS.replace("workers: {hosts: {", "workers: {hosts: {h4: , ")
COMMIT = "git add --all && git commit --quiet --message Change"
PUSH = f"{COMMIT} && git push --quiet"


def shell(folder: Path, line: str) -> None:
    subprocess.run(["/bin/sh", "-ec", line], cwd=folder, check=True)


def deploy(inventory: Inventory, *, app: bool = True, force: bool = False) -> None:
    """Check and record a deployment. The text of app.py stands for the release's id."""
    with changing(inventory) as cluster:
        clone, release = Clone(cluster, force=force), (inventory.root / "app.py").read_text().strip()
        clone.check_inventory()
        if app:
            clone.check_app(release)
            Record.load(cluster).deployed(release, "up", ".", {})
        clone.record()


def cloned(ann: Inventory, name: str, options: str = "") -> Inventory:
    shell(ann.root.parent, f"git clone --quiet {options} file://$PWD/origin {name}")
    return Inventory(ann.root.with_name(name))


@pytest.fixture
def ann(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Inventory:
    """The clone that has deployed the first commit."""
    config = tmp_path / "gitconfig"
    config.write_text("[user]\nname = A\nemail = a@example.com\n[init]\ndefaultBranch = main\n")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(config))
    ann = Inventory(tmp_path / "ann")
    ann.hosts(HOSTS)
    ann.write(SETTINGS)
    shell(tmp_path, "git init --quiet --bare origin")
    shell(ann.root, "git init --quiet; echo r1 >app.py; printf '.cluster\\n' >.gitignore")
    shell(ann.root, f"git remote add origin ../origin; {PUSH} --set-upstream origin main")
    deploy(ann)
    return ann


@pytest.fixture
def ben(ann: Inventory) -> Inventory:
    return cloned(ann, "ben")


def test_refuses_a_clone_that_is_behind_and_lists_what_it_would_undo(
    ann: Inventory, ben: Inventory, capsys: pytest.CaptureFixture[str]
) -> None:
    ann.hosts(WITH_H4)
    ann.write(SETTINGS.replace("io: {}", "io: {}, mail: {}").replace("[cpu]", "[cpu, mail]"))
    ann.write("environment: {TZ: UTC}\n" + (ann.directory / "group_vars/all.yml").read_text())
    shell(ann.root, PUSH)
    deploy(ann)
    shell(ben.root, "git fetch --quiet")  # having the commit is not enough
    with pytest.raises(PreflightError, match="lacks commit") as caught:
        deploy(ben)
    undone = {"remove host h4", "remove queues.mail", "remove environment.TZ", "change worker_nodes.cpu"}
    assert set(caught.value.problems) == undone
    deploy(ben, force=True)
    assert "remove host h4" in capsys.readouterr().err
    deploy(ann)


def test_a_clone_that_lacks_only_code_can_roll_back(ann: Inventory, ben: Inventory) -> None:
    shell(ann.root, f"echo r2 >app.py; {PUSH}")
    deploy(ann)
    deploy(ben, app=False)
    with pytest.raises(PreflightError, match="replace release r2 with r1"):
        deploy(ben)
    shell(ben.root, "git pull --quiet; echo r3 >app.py")
    deploy(ben)


def test_protects_uncommitted_changes_until_the_other_clone_has_them(ann: Inventory, ben: Inventory) -> None:
    for hosts in (WITH_H4.replace("h4", "h5"), WITH_H4):  # her own clone goes on editing
        ann.hosts(hosts)
        deploy(ann)
    with pytest.raises(PreflightError, match=r"lacks the changes to deploy/clusters/test/hosts\.yml"):
        deploy(ben)
    shell(ann.root, PUSH)
    shell(ben.root, "git pull --quiet")
    ben.hosts(HOSTS)  # on purpose, this time
    deploy(ben)


@pytest.mark.parametrize(
    "merge", [f"git merge --quiet --squash fix && {COMMIT}", "git cherry-pick main..fix"]
)
def test_accepts_a_deployed_branch_once_it_is_squashed_or_rebased(
    ann: Inventory, ben: Inventory, merge: str
) -> None:
    shell(ann.root, f"git switch --quiet --create fix; echo r2 >app.py; {COMMIT}; echo r3 >app.py; {COMMIT}")
    deploy(ann)
    shell(ben.root, f"touch other.py; {PUSH}")
    with pytest.raises(PreflightError, match=r"lacks the changes to app\.py"):
        deploy(ben)
    shell(ann.root, f"git switch --quiet main; git pull --quiet; {merge}; echo r4 >app.py; {PUSH}")
    shell(ben.root, "git pull --quiet")
    deploy(ben)


def test_tells_a_shallow_checkout_to_fetch_the_history(ann: Inventory) -> None:
    shell(ann.root, f"echo r2 >app.py; {PUSH}")
    job = cloned(ann, "job", "--depth 1")
    with pytest.raises(PreflightError, match="shallow clone lacks commit") as caught:
        deploy(job)
    assert "fetch-depth: 0" in caught.value.next_step
    shell(job.root, "git fetch --quiet --unshallow")
    deploy(job)


def test_a_copy_without_git_must_have_had_the_deployed_inventory(
    ann: Inventory, ben: Inventory, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.rmtree(ben.root / ".git")
    ben.hosts(WITH_H4)
    with pytest.raises(PreflightError, match="no Git clone"):
        deploy(ben)
    ben.hosts(HOSTS)
    deploy(ben)
    ben.hosts(WITH_H4)
    shell(ben.root, "echo r2 >app.py")
    deploy(ben)
    with pytest.raises(PreflightError, match=r"(?s)deployed without Git.*remove host h4"):
        deploy(ann)
    ann.hosts(WITH_H4)
    deploy(ann)
    assert "replace release r2 with r1" in capsys.readouterr().err
