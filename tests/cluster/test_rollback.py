"""A rollback from a fresh clone restores a whole release, although a host fails half way."""

from __future__ import annotations

import copy
import re
from pathlib import Path

import pytest
import yaml

from tests.support.clusters.load import Load, advised
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab import labapp
from tests.support.lab.labcluster import LabCluster
from tests.support.lab.operators import Operator, wait_for_version

#: Lines for `new_version`, with which a worker node exits on a host that has the file.
FRAGILE = ("import sys", "if 'worker' in sys.argv and os.path.exists('/opt/broken'): os._exit(42)")


def processes(lab: LabCluster) -> dict[str, tuple[str, ...]]:
    """Return the build, the pool and two variables of each host's node `cpu`, as the kernel shows them."""
    seen = {}
    for host in lab.model.group("workers"):
        active = "systemctl list-units --state active,deactivating --plain --no-legend '*worker-cpu*'"
        eventually(lambda: len(lab.on(host, active).splitlines()) == 1, what="the old node exits", every=1)  # noqa: B023
        pid = lab.on(host, f"systemctl show --property MainPID --value {lab.unit(host, 'cpu')}").strip()
        command = lab.on(host, f"cat /proc/{pid}/cmdline").split("\0")
        variables = dict(
            line.partition("=")[::2] for line in lab.on(host, f"cat /proc/{pid}/environ").split("\0")
        )
        build, pool = (
            re.findall(r"/releases/(\w+)/", " ".join(command))[0],
            command[command.index("--pool") + 1],
        )
        seen[host] = build, pool, variables["MODE"], variables["TOKEN"]
    return seen


@pytest.mark.long
def test_a_fresh_clone_finishes_a_failed_rollback_by_its_advice(cluster: LabCluster, tmp_path: Path) -> None:
    ann, original = Operator(cluster.name, cluster.directory), cluster.variables.read_text()
    source = cluster.root / labapp.source(cluster) / "ledger" / "app.py"
    settings, code = yaml.safe_load(original) | {"canary": {"compare": False}}, source.read_text()
    hosts = cluster.model.group("workers")

    def release(name: str, *queues: str, **node: object) -> dict[str, str]:
        edited = copy.deepcopy(settings)
        edited["environment"]["MODE"], edited["secrets"]["TOKEN"] = name, {"command": f"echo of-{name}"}
        edited["queues"] |= {queue: {} for queue in queues}
        edited["worker_nodes"][0]["queues"] += queues
        edited["worker_nodes"][0] |= node
        cluster.variables.write_text(yaml.safe_dump(edited))
        labapp.new_version(cluster, name, *FRAGILE)
        return ann.json("release")

    try:
        good, brokers = release("good")["release"], cluster.broker_pids()
        bad = release("bad", "later", pool="threads", concurrency=30)["release"]
        assert processes(cluster) == dict.fromkeys(hosts, (bad, "threads", "bad", "of-bad"))
        assert cluster.broker_pids() == brokers
        assert cluster.producer().send_task("ledger.app.spare", queue="later").get(WAIT_TIMEOUT) == "bad"

        ben = ann.clone(tmp_path / "ben")
        with Load(ann, rate=5) as load:
            with cluster.changed("h3", "touch /opt/broken", "rm /opt/broken"):
                _, failed = ben.run("--serial", "1", group="rollback", code=8)
            assert [processes(cluster)[host][0] for host in hosts] == [good, good, bad]
            verb, *arguments = advised(failed, "to finish the rollback, run")[:-2]
            ann.clone(tmp_path / "cat").run(*arguments, group=verb)
            wait_for_version(load, "good")
        eventually(load.done, what="all tasks finish")
        assert load.lost() == []
        restored = dict.fromkeys(hosts, (good, "prefork", "good", "of-bad"))
        assert processes(cluster) == restored
        eventually(lambda: ben.status()["healthy"], what="Ben sees a healthy cluster")
        assert "environment.MODE" in ann.run("up")[1]
        assert processes(cluster) == restored
        assert "of-bad" not in cluster.on("h1", "cat /var/lib/clusterkit-state/*/state.json")
    finally:
        cluster.variables.write_text(original)
        source.write_text(code)
        ann.run("up", "--unpin")
    ann.run("remove", "later", "--to", "default", group="queue")
