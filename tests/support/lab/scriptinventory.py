"""A team's own Ansible project, whose inventory is a script, in place of a lab's hosts.yml."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import yaml

from tests.support.lab.labcluster import LabCluster


@contextlib.contextmanager
def used(lab: LabCluster, project: Path) -> Iterator[Path]:
    """Take the lab's hosts from a script in the folder ``project`` during the block. Yield the script."""
    model, hosts_file, script = lab.model, lab.directory / "hosts.yml", project / "cloud.sh"
    hosts, settings = hosts_file.read_text(), lab.variables.read_text()
    groups = {f"celery_{role}": {"hosts": list(names)} for role, names in model.members.items()}
    numbers = {name: {"number": host.address.rpartition(".")[2]} for name, host in model.hosts.items()}
    answer = {
        **groups,
        "rabbitmq": {"children": ["celery_brokers"]},
        "production": {"children": ["rabbitmq", *groups]},
        "databases": {"hosts": ["db1"]},
        "_meta": {"hostvars": numbers},
    }
    script.write_text(f"#!/bin/sh\necho '{json.dumps(answer)}'\n")
    script.chmod(0o755)
    login = yaml.safe_load(hosts.replace("{{ inventory_dir }}", str(lab.directory)))["all"]["vars"]
    (project / "ansible.cfg").write_text(f"[defaults]\nremote_user = {login.pop('ansible_user')}\n")
    theirs = {"subnet": lab.gateway.rpartition(".")[0], "ansible_host": "{{ subnet }}.{{ number }}"}
    unrelated = {"cluster": "theirs", "service_home": "/theirs", "broken": "{{ unclosed"}
    (project / "group_vars").mkdir(exist_ok=True)
    (project / "group_vars/production.yml").write_text(yaml.safe_dump(login | theirs | unrelated))
    roles = {str(role): f"celery_{role}" for role in model.members} | {"brokers": "rabbitmq"}
    source = {"inventory": str(script)} | roles
    try:
        hosts_file.unlink()
        lab.variables.write_text(settings + yaml.safe_dump({"hosts_from": source}))
        yield script
    finally:
        hosts_file.write_text(hosts)
        lab.variables.write_text(settings)
