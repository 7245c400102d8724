"""Power cuts at awkward moments, and damaged files of the store. `test_scenario.py` has the gate's cut."""

from __future__ import annotations

import subprocess
import uuid

from clusterkit.extras.lab import power
from clusterkit.extras.lab.machines import Lab
from clusterkit.ops.remote import session
from clusterkit.runtime import client
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab import labapp, powercut
from tests.support.lab.labcluster import LabCluster

FOLDER = "/opt/clusterkit/valkey/appendonlydir"


def test_one_up_finishes_a_release_that_a_cut_has_interrupted(cluster: LabCluster) -> None:
    version = uuid.uuid4().hex
    labapp.new_version(cluster, version)
    command = [str(BIN / "clusterkit"), "cluster", "release", "--cluster", str(cluster.directory)]
    releases: list[subprocess.Popen[bytes]] = []

    def nodes() -> set[str]:
        return {cluster.unit(host, "cpu") + host for host in cluster.model.group("workers")}

    def release_to_one_host() -> None:
        old = nodes()
        releases.append(subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT))
        eventually(lambda: nodes() - old, what="a host has a new node", needs=releases[-1:])

    def finish() -> None:
        releases[-1].wait(WAIT_TIMEOUT)
        cluster.up()
        cluster.healthy()

    powercut.cut(cluster, before=release_to_one_host, then=finish)
    assert client.wait(cluster.producer().send_task("ledger.app.spare"), timeout=WAIT_TIMEOUT) == version


def damage_store(cluster: LabCluster, host: str) -> None:
    """Overwrite the middle command of the store's append-only file. Valkey loads a damaged value."""
    middle = r"""$(grep -abo '^\*[0-9]' "$file" | awk -F: '{ at[NR] = $1 } END { print at[int(NR / 2)] }')"""
    overwrite = f'dd if=/dev/zero of="$file" bs=1 count=2000 seek={middle} conv=notrunc,fsync'
    cluster.on(host, f"file=$(ls -t {FOLDER}/*.incr.aof | head -1) && {overwrite}")


def follow_remedy(cluster: LabCluster) -> None:
    """Wait until the status's first finding is about the store's servers, and run its remedy."""

    def commands() -> list[list[str]]:
        return [
            finding["remedy"]["arguments"]
            for finding in cluster.status()["findings"][:1]
            if finding["id"] in {"store-master-lost", "store-damaged"} and finding["remedy"]["arguments"]
        ]

    ((program, *arguments),) = eventually(commands, what="a remedy for the store", cluster=cluster, every=1)
    done = subprocess.run([BIN / program, *arguments], cwd=ROOT, env=ENVIRONMENT, check=False)
    assert done.returncode in {0, 7}  # other services may recover later, which the caller waits for


def test_the_advice_for_a_damaged_master_keeps_the_results(cluster: LabCluster) -> None:
    ledger, hosts = powercut.Ledger(cluster), list(cluster.model.hosts)
    with ledger.sending():
        pass
    master = session.store_master(cluster.model)
    damage_store(cluster, master)
    power.cycle(Lab(cluster.name, ROOT), hosts)
    follow_remedy(cluster)
    cluster.on(master, f"test -d {FOLDER}.damaged-*")
    cluster.healthy()
    ledger.check()


def test_drill_loses_no_task(cluster: LabCluster) -> None:
    cluster.drill("power-cut")
