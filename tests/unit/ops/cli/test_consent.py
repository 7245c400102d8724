"""Only the command line gives consent, and names a cluster whose data is deleted."""

import sys

import pytest
from typer.testing import CliRunner

from clusterkit.entry import make
from clusterkit.entry.main import app
from clusterkit.ops.cli import options, submit
from clusterkit.ops.operations.broker import brokers
from clusterkit.ops.operations.deploy import contents, down
from clusterkit.ops.operations.repair import repair
from clusterkit.ops.queues import dead_letters
from clusterkit.ops.remote import reachability
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.errors import BadInputError
from tests.support.harness import ROOT

NOTE = "note: the cluster is test, from $CLUSTER"


@pytest.fixture
def destroyed(inventory, monkeypatch):
    """The clusters that have lost data, in a shell that has exported CLUSTER=test and YES=1."""
    names = []
    monkeypatch.setenv("CLUSTER", "test")
    monkeypatch.setenv("YES", "1")
    monkeypatch.setattr(options, "ROOT", inventory.root)
    monkeypatch.setattr(options, "loaded", [])
    monkeypatch.setattr(shared, "pull", lambda _: None)
    monkeypatch.setattr(keystore, "refresh", lambda _: False)
    monkeypatch.setattr(keystore, "has_secrets", lambda _: True)
    monkeypatch.setattr(reachability, "register", lambda _: None)
    monkeypatch.setattr(reachability, "check", lambda _: None)
    monkeypatch.setattr(contents, "describe", lambda *_, **__: [])
    for module, name in (
        (down, "destroy"),
        (brokers, "remove"),
        (repair, "repair"),
        (dead_letters, "survey"),
    ):
        monkeypatch.setattr(module, name, lambda cluster, *_, **__: names.append(cluster.name))
    return names


def call(line):
    return CliRunner().invoke(app, line.split())


def make_local(inventory):
    inventory.settings(service_backend="service_backend: supervisor")
    inventory.hosts((ROOT / "deploy/clusters/local/hosts.yml").read_text())


def test_yes_in_the_environment_confirms_nothing(destroyed):
    refusal = call("cluster destroy --cluster test").exception
    assert (type(refusal), destroyed) == (BadInputError, [])
    assert refusal.next_step == "to confirm: clusterkit cluster destroy --yes --cluster test"
    done = call("cluster destroy --cluster test --yes")
    assert (destroyed, "$CLUSTER" in done.output) == (["test"], False)


@pytest.mark.parametrize(
    "line", ["cluster destroy --yes", "broker remove h1", "repair --yes", "failed drop --dead --all --yes"]
)
def test_deleting_data_on_hosts_needs_the_clusters_name(destroyed, line):
    refusal = call(line).exception
    assert (type(refusal), destroyed) == (BadInputError, [])
    assert refusal.next_step == "repeat the command with --cluster test"


def test_the_variable_selects_a_local_cluster_and_the_first_line_says_so(destroyed, inventory):
    make_local(inventory)
    done = call("cluster destroy --yes")
    assert (done.output.splitlines()[0], "$CLUSTER" in done.stdout, destroyed) == (NOTE, False, ["test"])


def test_a_local_cluster_on_existing_servers_needs_its_name_too(destroyed, inventory):
    make_local(inventory)
    cluster = inventory.load().model_copy(update={"result_url": "redis://127.0.0.1:1"})
    with pytest.raises(BadInputError, match="deletes data"):
        options.require_named(options.ImpliedName("test"), cluster)


@pytest.mark.parametrize(("words", "note"), [([], f"{NOTE}\n"), (["--cluster", "test"], "")])
def test_the_quick_parser_of_submit_names_the_variable_too(destroyed, capsys, words, note):
    assert submit.parse(words)["cluster"] == "test"
    assert capsys.readouterr().err == note


@pytest.mark.parametrize(
    ("typed", "code"), [("CLUSTER=test YES=yes", 0), ("CLUSTER=test", 2), ("YES=yes", 2)]
)
def test_make_counts_only_the_variables_on_its_command_line(destroyed, monkeypatch, typed, code):
    monkeypatch.setenv("MAKEFLAGS", f" -- {typed}")
    monkeypatch.setattr(sys, "argv", ["make", "cluster-destroy", "cluster-destroy"])
    with pytest.raises(SystemExit) as stop:
        make.run()
    assert (stop.value.code, destroyed) == (code, [] if code else ["test"])
