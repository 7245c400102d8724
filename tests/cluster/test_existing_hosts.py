"""Hosts without a broker or result store run the app on existing servers."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from clusterkit.extras.lab import machines, ssh
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LAB, LabCluster, new_lab
from tests.support.servers import provider

pytestmark = pytest.mark.alone


@contextlib.contextmanager
def forwarded(lab: LabCluster, host: str, *ports: int) -> Iterator[None]:
    """Make this machine's loopback ``ports`` those of ``host`` too."""
    command = ssh.command(machines.Lab(lab.name, lab.root), lab.model.hosts[host].address)
    forwards = [f"-R127.0.0.1:{port}:127.0.0.1:{port}" for port in ports]
    with subprocess.Popen([command[0], "-N", *forwards, *command[1:]]) as tunnel:
        try:
            eventually(lambda: f":{ports[-1]:04X} " in lab.on(host, "cat /proc/net/tcp"), what="a tunnel")
            yield
        finally:
            tunnel.kill()


@pytest.mark.long
def test_deploys_operates_and_destroys_hosts_on_existing_servers(tmp_path: Path) -> None:
    with (
        provider.broker(tmp_path) as broker,
        provider.store(tmp_path, replica=False) as store,
        new_lab(f"{LAB}-existing", 1) as lab,
        forwarded(lab, "h1", broker.port, broker.api_port, store.port),
    ):
        keys = broker.settings("shop") | store.settings()
        hosts, secret = lab.directory / "hosts.yml", lab.directory / "secrets.yml"
        hosts.write_text(re.sub(r" +(brokers|results):.*\n", "", hosts.read_text()))
        secret.touch(mode=0o600)
        secret.write_text(yaml.safe_dump({key: keys[key] for key in ("broker_url", "result_url")}))
        sources = {key: {"file": "secrets.yml"} for key in ("broker_url", "result_url")}
        with lab.variables.open("a") as file:
            file.write(yaml.safe_dump({**keys, **sources, "max_message_size": 524_288}))
        before = broker.tenant(), store.tenant()

        done = lab.make("cluster-up")
        output = done.stdout + done.stderr
        assert not re.search("rabbitmq|valkey", lab.on("h1", "systemctl list-units 'clusterkit-*'"))
        assert lab.on("h1", f"ls /var/lib/clusterkit-state/{lab.name}")
        eventually(lambda: lab.status()["healthy"], what="the cluster is healthy", every=2)
        task = lab.producer().send_task("tasks.probes.echo", [7], countdown=1)
        assert task.get(timeout=WAIT_TIMEOUT) == 7
        assert 'clusterkit_source_up{source="broker"} 1' in lab.make("cluster-metrics", "TEXT=1").stdout
        assert json.loads(lab.make("cluster-up", "JSON=1").stdout)["changes"] == 0

        (lab.model.state_dir / "existing-servers").unlink()  # as in another clone
        secret.unlink()
        output += lab.make("cluster-status").stdout + lab.make("cluster-audit").stdout
        # The state on the host has the logins only in encrypted form.
        output += lab.on("h1", "journalctl --namespace '*' --output cat; ps -eww -o args", code=None)
        output += lab.on("h1", f"cat /var/lib/clusterkit-state/{lab.name}/*.json*")
        assert not [password for password in (*broker.passwords, *store.passwords) if password in output]

        lab.make("cluster-destroy", "YES=1")
        assert (broker.tenant(), store.tenant()) == before
        assert (broker.api.request("GET", "queues/shop"), store.admin().keys()) == ([], [])
