"""Autoscaling of worker hosts, with the lab as the cloud provider. The tests depend on their order."""

from __future__ import annotations

import json
import subprocess
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from harness import WAIT_TIMEOUT, eventually
from labcluster import LabCluster

from clusterkit.ops.health import demand
from clusterkit.ops.remote.session import operator_app
from clusterkit.ops.state import scaled_hosts
from clusterkit.runtime._builtin.drill import DRILL, key
from clusterkit.runtime.bulk import submit_many

pytestmark = pytest.mark.long

#: The scale_out and scale_in commands. `lab up` also edits hosts.yml, which the script undoes.
CLOUD = """\
set -eu
here=$(dirname "$0") hosts=deploy/clusters/$CLUSTERKIT_CLUSTER/hosts.yml
echo "$1 $CLUSTERKIT_HOST" >>"$here/calls"
cp "$hosts" "$here/hosts.yml"
trap 'cp "$here/hosts.yml" "$hosts"' EXIT
if [ "$1" = out ]; then
    touch "$here/machine"
    .venv/bin/clusterkit lab up --lab "$CLUSTERKIT_CLUSTER" --hosts {number} >/dev/null 2>&1
    [ ! -e "$here/trouble" ] || . "$here/trouble"
    grep "h{number}: " "$hosts" | grep -Eo '([0-9]+[.]){{3}}[0-9]+'
elif [ -e "$here/machine" ]; then
    .venv/bin/clusterkit lab destroy --lab "$CLUSTERKIT_CLUSTER" --host h{number}
    rm "$here/machine"
fi
"""
#: The number of 3-second tasks: enough to keep the hosts busy for longer than any test.
BACKLOG = 5_000


@dataclass
class Cloud:
    """A cluster that can scale out by one host, named ``machine`` in the lab."""

    cluster: LabCluster
    folder: Path
    machine: str

    def autoscale(self, *variables: str) -> dict[str, Any]:
        done: dict[str, Any] = json.loads(self.cluster.make("host-autoscale", "JSON=1", *variables).stdout)
        return done

    def calls(self) -> list[str]:
        """Return and clear the recorded calls of the scaling commands."""
        found = (self.folder / "calls").read_text().splitlines()
        (self.folder / "calls").write_text("")
        return found

    def is_cleaned_up(self) -> bool:
        model = self.cluster.model
        return not (
            model.scaled_hosts or scaled_hosts.unfinished(model) or (self.folder / "machine").exists()
        )


@pytest.fixture(scope="module")
def cloud(forky: LabCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    folder, number = tmp_path_factory.mktemp("cloud"), len(forky.model.hosts) + 1
    (folder / "cloud").write_text(CLOUD.format(number=number))
    (folder / "calls").touch()
    commands = {f"scale_{way}": f"sh {folder}/cloud {way}" for way in ("out", "in")}
    settings = {**commands, "max_hosts": 1, "target_wait": 60, "scale_in_after": 0}
    before = forky.variables.read_text()
    forky.variables.write_text(f"{before}\nautoscale: {json.dumps(settings)}\n")
    yield Cloud(forky, folder, f"h{number}")
    forky.variables.write_text(before)


class Backlog:
    """More tasks than the cluster can finish during a test. Each records its executions."""

    def __init__(self, cluster: LabCluster) -> None:
        self._id, self._cluster = uuid.uuid4().hex, cluster
        self._store = operator_app(cluster.model).backend.client
        submit_many(
            DRILL,
            ((self._id, number, 3_000) for number in range(BACKLOG)),
            app=cluster.producer(),
            queue="cpu",
        )
        eventually(lambda: self._counted() > BACKLOG / 2, what="the broker counts them", every=1)

    def _counted(self) -> int:
        """Return the queue length from the broker's API, which autoscaling uses. It lags by seconds."""
        return self._cluster.broker().queues()["cpu"].ready

    def runs(self, what: str, host: str = "") -> Counter[int]:
        """Count each task's ``what`` records ("start" or "end"), on ``host`` or on all hosts."""
        records = map(json.loads, self._store.lrange(key(self._id), 0, -1))
        return Counter(
            record["number"] for record in records if record["what"] == what and record["node"].endswith(host)
        )

    def purge(self) -> None:
        with operator_app(self._cluster.model).connection_for_write() as connection:
            connection.default_channel.queue_purge("cpu")
        eventually(lambda: not self._counted(), what="the broker counts none", every=1)


@pytest.fixture
def backlog(cloud: Cloud) -> Iterator[Backlog]:
    sent = Backlog(cloud.cluster)
    yield sent
    sent.purge()
    cloud.cluster.healthy()


def test_adds_host_for_a_backlog_and_removes_it_without_interrupting_tasks(
    cloud: Cloud, backlog: Backlog
) -> None:
    assert cloud.autoscale()["added"] == ["auto1"]
    address = cloud.cluster.model.hosts["auto1"].address
    assert address in cloud.cluster.on("h1", "nft list ruleset")
    eventually(lambda: backlog.runs("start", "@auto1"), what="it takes tasks", cluster=cloud.cluster)
    eventually(lambda: cloud.autoscale("REMOVE=auto1")["removed"], what="it is removed")
    assert backlog.runs("start", "@auto1") == backlog.runs("end", "@auto1")
    assert set(backlog.runs("start").values()) == {1}
    assert cloud.calls() == ["out auto1", "in auto1"]
    assert cloud.is_cleaned_up()
    assert address not in cloud.cluster.on("h1", "nft list ruleset")


def test_dry_run_adds_no_host_and_an_idle_host_is_removed(cloud: Cloud, backlog: Backlog) -> None:
    assert "would add     auto1" in cloud.cluster.make("host-autoscale", "DRY_RUN=yes").stdout
    assert cloud.calls() == []
    assert cloud.autoscale()["added"] == ["auto1"]
    backlog.purge()
    eventually(lambda: cloud.autoscale()["removed"], what="it is removed")
    assert cloud.calls() == ["out auto1", "in auto1"]
    assert cloud.is_cleaned_up()


def test_removes_host_reclaimed_by_the_cloud_and_reruns_its_tasks(cloud: Cloud, backlog: Backlog) -> None:
    assert cloud.autoscale()["added"] == ["auto1"]
    eventually(lambda: backlog.runs("start", "@auto1"), what="it takes tasks")
    subprocess.run(
        ["docker", "kill", cloud.cluster.container(cloud.machine)], check=True, timeout=WAIT_TIMEOUT
    )
    interrupted = backlog.runs("start", "@auto1").keys()
    eventually(lambda: backlog.runs("end").keys() >= interrupted, what="its tasks have run", every=1)
    backlog.purge()
    eventually(
        lambda: "@auto1" not in " ".join(demand.reports(cloud.cluster.model)),
        what="the host stops reporting",
        every=2,
    )
    assert cloud.autoscale()["removed"] == ["auto1"]
    assert cloud.calls() == ["out auto1", "in auto1"]
    assert cloud.is_cleaned_up()


@pytest.mark.usefixtures("backlog")
def test_cleans_up_the_machine_of_a_killed_run(cloud: Cloud) -> None:
    holder = f"""$(grep -o '"pid": [0-9]*' {cloud.cluster.model.state_dir}/lock | cut -d' ' -f2)"""
    (cloud.folder / "trouble").write_text(f'rm "$here/trouble"; kill -KILL {holder}; exit 1')
    # The fork server reports SIGKILL as an exit code.
    with pytest.raises(pytest.fail.Exception, match=r"host-autoscale\] (Killed|Error 137)"):
        cloud.autoscale()
    assert not cloud.is_cleaned_up()
    assert (
        cloud.autoscale("DRY_RUN=yes")["removed"] == cloud.autoscale("REMOVE=auto1")["removed"] == ["auto1"]
    )
    assert cloud.calls() == ["out auto1", "in auto1"]
    assert cloud.is_cleaned_up()


@pytest.mark.usefixtures("backlog")
@pytest.mark.parametrize(
    ("trouble", "code", "expected"),
    [
        ("echo no capacity; exit 3", 5, "failed with exit code 3\n  no capacity"),
        ("docker kill $(docker ps --quiet --filter name={lab}-{machine})", 4, "cannot connect to auto1"),
    ],
    ids=["the command fails", "the machine does not answer"],
)
def test_cleans_up_the_machine_of_a_host_that_cannot_join(
    cloud: Cloud, trouble: str, code: int, expected: str
) -> None:
    command = trouble.format(lab=cloud.cluster.name, machine=cloud.machine)
    (cloud.folder / "trouble").write_text(f'rm "$here/trouble"; {command}')
    error = cloud.cluster.make("host-autoscale", "FORCE=yes", code=code).stderr.rpartition("\nerror:")[2]
    assert expected in error
    assert "failed to join" in cloud.cluster.make("host-autoscale", code=4).stderr
    assert cloud.calls() == ["out auto1", "in auto1"]
    assert cloud.is_cleaned_up()
