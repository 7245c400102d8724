"""Under systemd, an app runs on a shipped interpreter, and a rollback returns to the host's."""

from __future__ import annotations

import pytest

from tests.support.harness import WAIT_TIMEOUT
from tests.support.lab import powercut
from tests.support.lab.labcluster import LAB, LabCluster, new_lab

pytestmark = pytest.mark.alone


def interpreters(lab: LabCluster, user: str) -> set[str]:
    """Return the executables of the Python processes of the service user clusterkit-``user``."""
    # As that user: root in a container may not read the links of other users' processes.
    found = lab.on("h1", f"runuser -u clusterkit-{user} -- readlink /proc/[0-9]*/exe", code=None)
    return {path for path in found.split() if "python" in path}


@pytest.mark.long
def test_a_shipped_python_runs_the_app_after_a_power_cut_and_is_rolled_back() -> None:
    """The cut comes just after the command, and no other host has a copy of the data."""
    with new_lab(f"{LAB}-python", 1) as lab:
        lab.up()
        own = {"/usr/bin/python3.13"}
        flower = "systemctl show --property MainPID clusterkit-flower clusterkit-metrics"
        with lab.variables.open("a") as file:
            file.write('\npython: "3.12"\n')

        def release() -> None:
            before = lab.on("h1", flower)
            lab.make("cluster-release")
            assert lab.on("h1", flower) == before

        powercut.cut(lab, before=release)
        (shipped,) = interpreters(lab, "scheduler")
        assert shipped.startswith("/opt/clusterkit/releases/pythons/python-3.12.")
        assert shipped in interpreters(lab, "worker")
        assert interpreters(lab, "flower") == own
        assert lab.producer().send_task("tasks.probes.echo", [7]).get(timeout=WAIT_TIMEOUT) == 7
        unsafe = r"find /opt/clusterkit/releases/pythons ! -type l \( ! -user root -o -perm /022 \)"
        assert not lab.on("h1", unsafe)
        lab.make("cluster-rollback")
        lab.healthy()
        assert interpreters(lab, "scheduler") == own
