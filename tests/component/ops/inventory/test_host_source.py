"""`hosts_from`: reading a team's inventory with the real Ansible, also if it returns too little."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pytest
import yaml
from rich.console import Console

from clusterkit.ops.cli import options
from clusterkit.ops.common.errors import InventoryError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.inventory import host_source, loader
from clusterkit.ops.operations.deploy import membership
from clusterkit.ops.operations.recovery import backup, restoration
from clusterkit.ops.remote import reachability
from clusterkit.ops.remote.outcomes import Outcome
from clusterkit.ops.state import lock
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.credentials.vault import Vault
from clusterkit.ops.state.records import deployed, source_hosts
from clusterkit.ops.state.sharing import host_ssh
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError
from tests.support.harness import ROOT, eventually
from tests.unit.ops.conftest import SETTINGS, Inventory

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

#: Before the fixture `state_hosts` replaces it.
SSH_COMMANDS = host_ssh.commands
ROLES = {"brokers": "mq", "results": "kv", "workers": "app", "schedulers": "ops", "monitors": "ops"}
GROUPS = {"mq": ["b1", "b2", "b3"], "kv": ["r1"], "app": ["w1", "w2"], "ops": ["m1", "m2"]}
SECRET = "s3cret-of-the-team"


@dataclass
class Team:
    """An operator's clone, with the team's Ansible project in `infra`."""

    inventory: Inventory
    patch: pytest.MonkeyPatch

    def write(self, name: str, text: str) -> None:
        path = self.inventory.root / "infra" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)

    def use(self, source: str, more: str = "", **keys: str) -> None:
        (self.inventory.directory / "hosts.yml").unlink(missing_ok=True)
        key = {"hosts_from": {"inventory": f"infra/{source}", **ROLES, **keys}}
        self.inventory.write(SETTINGS + more + yaml.safe_dump(key))

    def returns(self, addresses: dict[str, Any] | None = None, **changed: list[str]) -> None:
        """Write a script that returns `GROUPS`, with ``changed`` groups, and counts its runs."""
        groups = GROUPS | changed
        hosts = {
            name: {"ansible_host": (addresses or {}).get(name, f"{name}.example"), "ansible_ssh_args": "-4"}
            for names in groups.values()
            for name in names
        }
        self.runs(f"echo '{json.dumps(groups | {'_meta': {'hostvars': hosts}})}'")

    def runs(self, line: str) -> None:
        self.write("cloud.sh", f"#!/bin/sh\nTOKEN={SECRET}\necho >>runs\n{line}\n")

    @property
    def count(self) -> int:
        return len((self.inventory.root / "infra/runs").read_text())

    def command(self) -> None:
        """Forget what a process remembers."""
        self.patch.setattr(options, "ROOT", self.inventory.root)
        self.patch.setattr(options, "loaded", [])
        self.patch.setattr(host_source, "answers", {})
        self.patch.setattr(host_source, "following", set())
        self.patch.setattr(reachability, "register", lambda _: None)

    def daily(self) -> Cluster:
        self.command()
        return options.load("test")

    def up(self, *removable: str, yes: bool = False) -> Cluster:
        """Load the cluster as `cluster up` does, and record its hosts."""
        self.command()
        cluster = options.load_changed("test", list(removable), yes=yes)
        with lock.cluster_lock(cluster):
            clone = Clone(cluster)
            clone.check_inventory()
            clone.record()
            self.patch.setattr(membership, "_run", lambda *_: Outcome())  # the hosts do not exist
            membership.stop_leaving(cluster, Progress("up", [], Console(quiet=True)))
        return cluster

    def clone(self) -> Team:
        root = self.inventory.root.with_name(f"{self.inventory.root.name}-ben")
        shutil.copytree(self.inventory.root, root, ignore=shutil.ignore_patterns(".cluster"))
        return Team(Inventory(root), self.patch)


@pytest.fixture
def team(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> Team:
    """A clone that has not deployed. To try another Ansible, put its folder in TEST_ANSIBLE_BIN."""
    folder = os.environ.get("TEST_ANSIBLE_BIN", Path(sys.executable).parent)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    monkeypatch.setenv("ANSIBLE_HOME", str(tmp_path_factory.getbasetemp() / "ansible-home"))
    team = Team(inventory, monkeypatch)
    team.use("cloud.sh")
    team.returns()
    team.command()
    return team


@pytest.fixture
def ann(team: Team) -> Team:
    """A clone that has deployed `GROUPS`. It has no vault, so the record of the hosts is unsigned."""
    team.up()
    return team


@pytest.fixture
def signer(team: Team) -> Team:
    """A clone that has deployed `GROUPS`, and has a vault."""
    team.patch.setenv("CLUSTERKIT_VAULT_PASSWORD", "the password that all operators have")
    with lock.cluster_lock(cluster := team.daily()):
        keystore.reset(cluster)
    team.up()
    return team


def test_follows_the_guide_from_an_ini_file(team: Team) -> None:
    guide = (ROOT / "docs/howto/hosts.md").read_text().partition("## Use your own Ansible inventory")[2]
    ini, key = re.findall(r"```(?:ini|yaml)\n(.*?)```", guide, re.DOTALL)[:2]
    team.write("production.ini", ini)
    team.inventory.write(SETTINGS + key)
    cluster = team.inventory.load()
    assert cluster.group("brokers") == cluster.group("results") == ("mq1", "mq2", "mq3")
    assert cluster.group("workers") == ("app1", "app2", "batch1")
    assert "db1" not in cluster.hosts
    assert loader.clusters(team.inventory.root) == ["test"]


def test_renders_connection_variables_and_reads_nothing_else(team: Team) -> None:
    vault = Vault(typed="theirs")
    sealed = {text: json.dumps(vault.encrypt(text.encode()).decode()) for text in ("2222", SECRET)}
    team.write("password", "theirs")
    team.write(
        "ansible.cfg",
        "[defaults]\nremote_user = deploy\nprivate_key_file = keys/id\nvault_password_file = password\n"
        "[ssh_connection]\nssh_args = -F ssh.cfg\n",
    )
    team.write("prod/a.yml", "mq: {children: {zone: {hosts: {h1: {n: 1}}}}}\nbastions: {hosts: {jump: }}")
    team.write("ssh.cfg", "")
    team.write("prod/b.ini", "[web]\nwww\n")
    team.write("prod/host_vars/jump.yml", "ansible_host: 192.0.2.9")
    team.write("prod/host_vars/www.yml", "ansible_host: '{{ undefined }}'")
    team.write("prod/group_vars/all/vault.yml", vault.encrypt(f"token: {SECRET}".encode()).decode())
    team.write(
        "prod/group_vars/mq.yml",
        "ansible_host: '10.0.0.{{ n }}'\nprivate: '172.16.0.{{ n }}'\n"
        "ansible_ssh_common_args: '-J {{ hostvars[groups.bastions[0]].ansible_host }}'\n"
        f"ansible_port: !vault {sealed['2222']}\nansible_become_password: !vault {sealed[SECRET]}\n"
        "ansible_become_user: app\nbroken: '{{ unclosed'\ncluster_address: theirs\nlog_level: DEBUG\n",
    )
    team.use("prod", address="private", **dict.fromkeys(ROLES, "mq"))
    cluster, infra = team.inventory.load(), team.inventory.root / "infra"
    assert (cluster.hosts["h1"].address, cluster.log_level) == ("172.16.0.1", "INFO")
    login = " ".join(SSH_COMMANDS(cluster, ["h1"])["h1"])
    assert f"-p 2222 -l deploy -i {infra}/keys/id -F {infra}/ssh.cfg -J 192.0.2.9 " in login
    assert " -- 10.0.0.1 " in login
    saved = "".join(path.read_text() for path in cluster.state_dir.rglob("*") if path.is_file())
    assert not re.search(f"{SECRET}|become|theirs|www", saved)


def with_vault(team: Team, variables: str) -> None:
    """Give the host w1 ``variables``, and all hosts those of a vault."""
    team.write("password", "theirs")
    team.write("ansible.cfg", "[defaults]\nvault_password_file = password\n")
    vaulted = f"token: {SECRET}\npin: '4821'\nreplicas: 2\ndatabase: production\nbastion: unused"
    team.write("group_vars/all.yml", Vault(typed="theirs").encrypt(vaulted.encode()).decode())
    team.write("host_vars/w1.yml", variables)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("ansible_ssh_common_args", "-o 'ProxyCommand=tunnel {{ token }} %h'"),
        ("ansible_ssh_extra_args", "-o SetEnv=PIN={{ pin }}"),
    ],
)
def test_refuses_to_save_a_vaulted_value_in_ssh_options(team: Team, name: str, options: str) -> None:
    with_vault(team, f"{name}: {options}")
    (problem,) = team.inventory.problems
    assert problem.startswith(f"{name} of w1 has a vaulted value")
    assert not re.search(f"{SECRET}|4821", problem)


@pytest.mark.parametrize("is_inline", [True, False])
def test_refuses_to_save_ssh_options_that_are_in_a_vault(team: Team, *, is_inline: bool) -> None:
    name, options, vault = "ansible_ssh_extra_args", f"-o SetEnv=TOKEN={SECRET}", Vault(typed="theirs")
    inline = f"{name}: !vault {json.dumps(vault.encrypt(options.encode()).decode())}"
    with_vault(team, inline if is_inline else vault.encrypt(f"{name}: {options}".encode()).decode())
    (problem,) = team.inventory.problems
    assert problem.startswith(f"{name} of w1 has a vaulted value")


@pytest.mark.long
def test_saves_ssh_options_that_only_resemble_a_vault(team: Team) -> None:
    with_vault(team, "jump: bastion@192.0.2.9\nansible_ssh_common_args: -J {{ jump }} -o SetEnv=A=production")
    login = SSH_COMMANDS(team.inventory.load(), ["w1"])["w1"]
    assert "-J bastion@192.0.2.9 -o SetEnv=A=production" in " ".join(login)


@pytest.mark.long
def test_runs_a_plugin_from_the_teams_collections(team: Team) -> None:
    team.write("ansible.cfg", "[defaults]\ncollections_path = vendor\n")
    team.write(
        "vendor/ansible_collections/acme/cloud/plugins/inventory/vms.py",
        "from ansible.plugins.inventory import BaseInventoryPlugin\n"
        "class InventoryModule(BaseInventoryPlugin):\n"
        "    def parse(self, inventory, *_, **__):\n"
        "        inventory.add_host('vm1', inventory.add_group('celery'))\n",
    )
    team.write("inventories/vms.yml", "plugin: acme.cloud.vms")
    team.use("inventories/vms.yml", **dict.fromkeys(ROLES, "celery"))
    assert list(team.inventory.load().hosts) == ["vm1"]


def test_refuses_a_folder_with_an_unreadable_part_and_quotes_none_of_it(team: Team) -> None:
    team.write("ansible.cfg", "")  # starts a new interpreter, in which the script configures Ansible
    team.write("prod/good.ini", "[mq]\nh1\n")
    team.write("prod/bad.ini", f"[mq]\nh2 {SECRET}\n")
    team.use("prod", **dict.fromkeys(ROLES, "mq"))
    assert re.fullmatch(r"Completely failed to parse .*bad\.ini", "\n".join(team.inventory.problems))


@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("{{ nothing }}", "cannot evaluate ansible_host of w1: 'nothing' is undefined"),
        (
            {"__ansible_unsafe": "{{ 6 * 7 }}"},
            "a host's ansible_host has a template that Ansible does not trust",
        ),
    ],
)
def test_refuses_an_address_that_does_not_render(team: Team, address: Any, problem: str) -> None:
    team.returns({"w1": address})
    assert team.inventory.problems == [problem]


@pytest.mark.long
@pytest.mark.parametrize(
    ("pattern", "problem"),
    [
        ("ap", "infra/cloud.sh has no group or host 'ap'. Did you mean 'app'?"),
        ("app:&mq", "'app:&mq' in infra/cloud.sh has no hosts"),
    ],
)
def test_says_why_a_role_has_no_hosts(team: Team, pattern: str, problem: str) -> None:
    team.use("cloud.sh", workers=pattern)
    assert [line.partition(": ")[2] for line in team.inventory.problems] == [f"hosts_from.workers: {problem}"]


def test_names_an_omitted_role_and_a_misspelt_key(team: Team) -> None:
    team.use("cloud.sh", scheduler="ops")
    assert "unknown key. Did you mean 'schedulers'?" in team.inventory.problems[0]
    team.inventory.write(SETTINGS + "hosts_from: {inventory: infra/cloud.sh}")
    assert "hosts_from.brokers: is not set, and infra/cloud.sh has no group" in "".join(
        team.inventory.problems
    )


@pytest.mark.long
def test_refuses_a_misspelt_name_in_a_pattern_but_not_an_unmatched_wildcard(team: Team) -> None:
    team.use("cloud.sh", workers="app:!opz", monitors="m1,m22[0]", schedulers="ops[0:1]:!spare*")
    with pytest.raises(InventoryError) as caught:
        team.up(yes=True)
    found = re.findall(r"hosts_from.(\w+): .* '(\w+)'. Did you mean '(\w+)'", str(caught.value))
    assert found == [("workers", "opz", "ops"), ("monitors", "m22", "m2")]


@pytest.mark.long
def test_shows_only_the_last_line_of_a_failed_script(team: Team) -> None:
    team.runs("printf '%s\\n' $TOKEN '' \"401 from https://me:$TOKEN@cmdb/?key=$TOKEN\" >&2; exit 1")
    assert team.inventory.problems[-1] == "the script printed: 401 from https://***"
    assert SECRET not in "".join(team.inventory.problems)


def test_a_release_omits_the_source_of_an_inventory_outside_the_project(team: Team) -> None:
    root = team.inventory.root
    loader.load(team.inventory.directory.rename(root / "elsewhere"), root)
    assert root / "infra/cloud.sh" in loader.source_files(root)


def test_refuses_files_and_variables_that_the_source_replaces(team: Team) -> None:
    team.use("cloud.sh", "ansible_user: admin\n")
    team.inventory.hosts("")
    team.inventory.write("ansible_port: 2", "host_vars/w1.yml")
    assert [re.sub(":[: 0-9]+", " ", problem)[:45] for problem in team.inventory.problems] == [
        "group_vars/all.yml ansible_user has no effect",
        "host_vars/w1.yml has no effect with `hosts_fr",
        "hosts.yml is replaced by `hosts_from` delete ",
    ]


@pytest.mark.long
def test_ends_a_source_that_hangs(team: Team) -> None:
    cluster = team.inventory.load()
    assert cluster.hosts_from
    team.runs("echo $$ >pid; exec sleep 1000")
    with pytest.raises(InventoryError, match="no answer within 5 s"):
        host_source.read(cluster.root / "infra/cloud.sh", cluster.hosts_from, timeout=5)
    pids = [int(path.read_text()) for path in cluster.root.glob("infra/pid")]
    eventually(lambda: all(_has_ended(pid) for pid in pids), what="the script has ended")


def _has_ended(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def test_other_commands_use_the_deployed_hosts_and_do_not_run_the_source(
    ann: Team, capsys: pytest.CaptureFixture[str]
) -> None:
    before = ann.daily().hosts
    ann.runs("exit 1")
    assert (ann.daily().hosts, ann.count, capsys.readouterr().err) == (before, 1, "")
    with pytest.raises(InventoryError, match="non-zero exit code 1") as caught:
        ann.up(yes=True)
    assert SECRET not in str(caught.value)
    cluster = ann.daily()
    Clone(cluster).check_inventory()  # as a release or a rollback does
    assert (cluster.hosts, ann.count) == (before, 2)
    assert re.match(
        "warning infra/cloud.sh failed at .* deployed hosts: .*exit code 1", capsys.readouterr().err
    )
    ann.returns()
    ann.up()
    ann.daily()
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("groups", "option"),
    [
        ({"mq": ["b1"]}, "add --change-server b2 --change-server b3;"),
        pytest.param({"mq": ["b1", "b2"]}, "add --change-server b3;", marks=pytest.mark.long),
        ({"kv": ["r2"]}, "add --change-server r1;"),
        ({"addresses": {"b1": "b2.example", "b2": "b1.example"}}, "--change-server b1 --change-server b2;"),
        ({group: [] for group in GROUPS}, "repair that inventory$"),
    ],
)
def test_refuses_a_changed_server_even_with_yes(ann: Team, groups: dict[str, Any], option: str) -> None:
    before = ann.daily().hosts
    ann.returns(**groups)
    with pytest.raises(PreflightError, match="no longer lists the servers") as caught:
        ann.up(yes=True)
    assert re.search(option, caught.value.next_step)
    assert ann.daily().hosts == before


def test_replaces_a_broker_that_the_operator_names(ann: Team) -> None:
    ann.returns(mq=["b1", "b2", "b4"])
    assert ann.up("b3").group("brokers") == ann.daily().group("brokers") == ("b1", "b2", "b4")


@pytest.mark.parametrize(
    ("changes", "shown"),
    [
        ({"app": ["w1", "w3"]}, "remove w2 from workers\n  add w3 to workers"),
        pytest.param({"ops": ["m1"]}, "remove m2 from schedulers, monitors", marks=pytest.mark.long),
        ({"addresses": {"w1": "192.0.2.7"}}, "change ansible_host of w1 from w1.example to 192.0.2.7"),
    ],
)
def test_another_loss_is_shown_and_needs_a_confirmation(
    ann: Team, capsys: pytest.CaptureFixture[str], changes: dict[str, Any], shown: str
) -> None:
    before = ann.daily().hosts
    ann.returns(**changes)
    with pytest.raises(BadInputError, match="nothing was changed"):
        ann.up()
    assert f"\n  {shown}\n" in capsys.readouterr().err
    assert ann.daily().hosts == before
    assert f"which will {shown}".replace("\n ", ";") in capsys.readouterr().err
    after = ann.up(yes=True).hosts
    assert ann.daily().hosts == after != before


def test_takes_the_lock_at_the_new_address_of_a_broker(ann: Team) -> None:
    commands, used = host_ssh.commands, []

    def recorded(cluster: Cluster, hosts: list[str]) -> dict[str, list[str]]:
        used.append(cluster.hosts["b1"].address)
        return commands(cluster, hosts)

    ann.patch.setattr(host_ssh, "commands", recorded)
    ann.returns({"b1": "192.0.2.7"})
    ann.up("b1")
    assert used[-1:] == ["192.0.2.7"]


@pytest.mark.long
def test_asks_at_a_terminal(ann: Team) -> None:
    ann.returns(app=["w1"])
    master, terminal = os.openpty()
    with open(master, "w") as keyboard, open(terminal) as stdin:  # noqa: PTH123 - descriptors
        ann.patch.setattr(sys, "stdin", stdin)
        print("n\ny", file=keyboard, flush=True)
        with pytest.raises(InterruptedByUserError):
            ann.up()
        assert ann.up().group("workers") == ("w1",)


def test_adds_a_host_without_asking_and_other_clones_follow(ann: Team) -> None:
    ben = ann.clone()
    assert ben.daily().hosts == ann.daily().hosts
    for team in (ann, ben):
        team.returns(app=["w1", "w2", "w3"])
    assert "w3" not in ben.daily().hosts
    ann.inventory.write(
        (ann.inventory.directory / "group_vars/all.yml").read_text().replace("[cpu]", "[cpu], hosts: [w3]")
    )
    ann.up()
    assert "w3" in ben.daily().hosts


def test_a_fresh_clone_cannot_remove_a_host_that_it_has_never_seen(
    ann: Team, capsys: pytest.CaptureFixture[str]
) -> None:
    ann.returns(app=["w1"])
    ben = ann.clone()
    with pytest.raises(PreflightError, match="remove w2 from workers"):
        Clone(ben.daily(), force=True).check_inventory()
    assert "addresses of w2, so this command may miss" in capsys.readouterr().err
    with pytest.raises(BadInputError):
        ben.up()
    assert source_hosts.connection(ben.daily(), "w2", ["workers"]) == {"ansible_ssh_args": "-4"}
    assert ben.up(yes=True).group("workers") == ("w1",)
    Clone(ann.daily()).check_inventory()


@pytest.mark.parametrize("changes", [{"mq": ["b1"]}, {"addresses": {"b2": "b3.example", "b3": "b2.example"}}])
def test_without_a_signature_a_fresh_clone_refuses_other_servers(ann: Team, changes: dict[str, Any]) -> None:
    ben = ann.clone()
    ben.returns(**changes)
    with pytest.raises(PreflightError, match="deployed roles and addresses of b2, b3"):
        ben.daily()
    ben.returns()
    assert ben.daily().hosts == ann.daily().hosts


@pytest.mark.long
def test_a_moved_clone_finds_its_key_without_the_source(team: Team) -> None:
    team.write("ansible.cfg", "[defaults]\nprivate_key_file = id\n")
    team.up()
    moved = team.inventory.root.with_name(f"{team.inventory.root.name}-moved")
    shutil.copytree(team.inventory.root, moved, ignore=shutil.ignore_patterns("cloud.sh"))
    assert Inventory(moved).load().host_variables["w1"]["ansible_private_key_file"] == f"{moved}/infra/id"


@pytest.mark.parametrize(
    "changes", [{"mq": ["b1"], "app": ["w1"]}, {"addresses": {"b2": "b3.example", "b3": "b2.example"}}]
)
def test_a_fresh_clone_uses_the_deployed_hosts(signer: Team, changes: dict[str, Any]) -> None:
    ben = signer.clone()
    ben.returns(**changes)
    cluster = ben.daily()
    assert cluster.host_variables == signer.daily().host_variables
    Clone(cluster).check_inventory()  # as a release or a rollback does


@pytest.mark.long
def test_follows_a_colleagues_deployment_while_the_source_is_down(signer: Team) -> None:
    ben = signer.clone()
    ben.returns(app=["w1", "b1", "w9"], ops=["b2"])
    after = ben.up(yes=True)
    signer.runs("exit 1")
    cluster = signer.daily()
    assert (cluster.hosts, cluster.host_variables) == (after.hosts, after.host_variables)
    Clone(cluster).check_inventory()


def test_the_hosts_record_cannot_give_a_host_another_role(signer: Team) -> None:
    ann = signer
    cluster = ann.daily()
    with lock.cluster_lock(cluster):
        hosts = deployed.load(cluster).hosts
        deployed.update(
            cluster, hosts=hosts | {"b1": hosts["b1"].model_copy(update={"groups": ("brokers", "workers")})}
        )
    assert "b1" not in ann.daily().group("workers")


@pytest.mark.long
def test_a_backups_source_is_found_from_the_restored_inventory(team: Team) -> None:
    team.use("cloud.sh", inventory="../../../infra/cloud.sh")
    files = backup.files_in(team.inventory.directory)
    shutil.rmtree(team.inventory.directory)
    saved = backup.Backup("test", datetime.now(UTC), files, {}, {}, ())
    assert restoration.load_cluster(saved, team.inventory.root, team.inventory.directory).group(
        "workers"
    ) == (
        "w1",
        "w2",
    )
