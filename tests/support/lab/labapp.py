"""The app and the settings of the shared three-host lab: the example app, with the tasks of `ledger`."""

from __future__ import annotations

import ipaddress
import shutil
import tomllib
from typing import TYPE_CHECKING, Any, Final

import yaml

from tests.support.clusters import load
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from tests.support.lab.labcluster import LabCluster

#: The stand-in GPU of the node `io`, and the hosts that have it.
GPU: Final = "/dev/nvidia1"
GPU_HOSTS: Final = ("h1", "h2")
SETTINGS: Final[dict[str, Any]] = {
    "celery_app": "ledger.app:app",
    "service_backend": "systemd",
    "drills": True,
    "queues": {"default": {}, "cpu": {}, "io": {}, "box": {}},
    "worker_nodes": [
        {"name": "cpu", "pool": "prefork", "queues": ["cpu", "default"], "concurrency": 3}
        | {"stop_first": False},  # despite the receiver in `_MODEL`
        {"name": "io", "pool": "gevent", "queues": ["io"], "concurrency": 20, "hosts": [*GPU_HOSTS]}
        | {"devices": [GPU], "stop_first": True, "watchdog_timeout": 40},
        {
            "name": "box",
            "queues": ["box"],
            "concurrency": 2,
            "external": True,
            "scale_to_zero": True,
            "grace_period": 10,
        },
    ],
    "producers": [{"name": "web"}],
    # systemd would interpret these characters unless they are escaped.
    "environment": {"LAB_PLAIN": 'it\'s "$HOME" #1; 100%h \\'},
    "secrets": {
        "LAB_SECRET": {"command": "echo hunter2-of-the-lab"},
        "LAB_KEY": {"command": "echo key-of-the-lab", "as_file": True},
    },
    "hooks": {"before_release": ["id -un > ${CLUSTERKIT_STATE_FOLDER:-.}/migrated-by"]},
    "canary": {"tasks": 10, "seconds": 10},  # the scenario's load is light, and would be watched for minutes
    "writable": ["/srv/reports"],
}
#: Creates aliases of /dev/zero, also after a reboot. Only the group `video` may open the two GPUs.
_STAND_INS: Final = """\
[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=true
WorkingDirectory=/dev
ExecStart=sh -ec 'for name in 0 1 ctl -uvm -uvm-tools; do mknod -m 666 nvidia$$name c 1 5; done'
ExecStart=sh -ec 'chgrp video nvidia0 nvidia1; chmod 660 nvidia0 nvidia1'
[Install]
WantedBy=multi-user.target
"""
#: A model that fits on the GPU only once: a node that sees the GPU locks it, and exits if it cannot.
_MODEL: Final = f"""\
import fcntl, os, celery.signals
@celery.signals.worker_init.connect
def load_model(**_):
    try:
        if os.path.exists({GPU!r}):
            os.close(os.open("/dev/nvidiactl", os.O_RDWR))
            fcntl.flock(os.open({GPU!r}, os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        raise SystemExit(f"cannot load the model: {{error}}")
"""
_WRITE: Final = """\
@app.task(name="write")
def write(path, text):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "w") as file:
        file.write(text)
    return os.uname().nodename
"""
_PYPROJECT: Final = """\
[build-system]
requires = ["setuptools>=80"]
build-backend = "setuptools.build_meta"

[project]
name = "lab-app"
version = "1.0"
dependencies = {dependencies}

[tool.setuptools]
packages = ["ledger", "tasks"]
"""


def source(lab: LabCluster) -> str:
    """Return the app's directory, relative to the project's root. Git ignores it."""
    return f"build/{lab.name}"


def write_settings(lab: LabCluster) -> None:
    """Replace the lab's settings with `SETTINGS`, and create the devices that they name."""
    for host in GPU_HOSTS:
        lab.on(host, f"cat >/etc/systemd/system/stand-in-gpus.service <<'END'\n{_STAND_INS}END")
        lab.on(host, "systemctl enable --now stand-in-gpus")
    lab.variables.write_text(yaml.safe_dump(SETTINGS | {"app_source": source(lab)}, sort_keys=False))
    with lab.variables.open("a") as file:
        file.write(f"worker_networks: [{worker_network(lab)}]\n")


def worker_network(lab: LabCluster) -> ipaddress.IPv4Network:
    """Return the part of the lab's network that is reserved for external nodes."""
    return ipaddress.IPv4Network(f"{lab.gateway.rpartition('.')[0]}.192/27")


def create(lab: LabCluster) -> None:
    """Write version "one" of the app."""
    folder = lab.root / source(lab)
    shutil.rmtree(folder, ignore_errors=True)
    for package in (ROOT / "tasks/tasks", load.SOURCE / "ledger"):
        shutil.copytree(package, folder / package.name, ignore=shutil.ignore_patterns("__pycache__"))
    dependencies = tomllib.loads((ROOT / "tasks/pyproject.toml").read_text())["project"]["dependencies"]
    (folder / "pyproject.toml").write_text(_PYPROJECT.format(dependencies=dependencies))
    new_version(lab, "one")


def new_version(lab: LabCluster, version: str, *more: str) -> None:
    """Rewrite the app with a new ``version``, and append the lines ``more``."""
    load.new_version(lab.root / source(lab), version, _MODEL, _WRITE, *more)
    file = lab.root / source(lab) / "ledger" / "app.py"
    file.write_text(file.read_text().replace('app = Celery("ledger")', "from tasks.app import app"))
