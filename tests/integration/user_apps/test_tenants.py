"""django-tenants and tenant-schemas-celery on PostgreSQL, while pool processes are killed."""

from __future__ import annotations

import contextlib
import random
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import psutil

from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import BIN, ENVIRONMENT, eventually, kill
from tests.support.servers.postgres import postgres

#: The development environment has their dependencies.
PACKAGES = ("django-tenants==4.0.1", "tenant-schemas-celery==5.0.0")
CHORDS, MOST_KILLS = 500, 80


def test_no_body_runs_in_the_public_schema_under_kills(live: LiveCluster, tmp_path: Path) -> None:
    workers = Workers(live, "default", tmp_path, "tenantapp")
    workers.celery = [sys.executable, "-m", "celery"]
    modules, dice = tmp_path / "modules", random.Random(0)  # noqa: S311 - not for security
    install = ["pip", "install", "--quiet", "--no-deps", "--python", sys.executable, "--target", str(modules)]
    subprocess.run([BIN / "uv", *install, *PACKAGES], check=True)

    def bodies() -> dict[str, set[str]]:
        schemas: dict[str, set[str]] = {}
        for line in (tmp_path / "runs").read_text().split("\n")[:-1]:
            number, schema = line.split()
            schemas.setdefault(number, set()).add(schema)
        return schemas

    with postgres() as database, contextlib.closing(workers):
        port = {"DATABASE_PORT": str(database.port)}
        producer = ENVIRONMENT | port | {CONFIG_VARIABLE: str(live.home / "worker" / "cluster.json")}
        subprocess.run([sys.executable, modules / "tenantapp.py", str(CHORDS)], env=producer, check=True)
        node = workers.launch(ENTRY, "--concurrency", "4", CLUSTERKIT_APP="tenantapp:app", **port)
        workers.wait_until_ready(node)
        eventually(lambda: workers.log(node).count(" succeeded in ") > 20, what="the pool has started")
        main, kills = psutil.Process(workers.nodes[node].pid), 0
        while kills < MOST_KILLS and len(bodies()) < 0.5 * CHORDS:
            with contextlib.suppress(psutil.NoSuchProcess, IndexError):  # the notifier is a child too
                kill([dice.choice([child for child in main.children() if child.cmdline() == main.cmdline()])])
                kills += 1
            time.sleep(0.5)
        eventually(lambda: len(bodies()) == CHORDS, what="every body has run")
        eventually(lambda: not live.waiting("default"), what="repeated bodies have run")
        reconciled = workers.log(node).count("asking a worker to finish the chord")
    print(f"{CHORDS} chords; {kills} kills; {reconciled} bodies were reconciled")  # noqa: T201
    assert Counter(schema for schemas in bodies().values() for schema in schemas) == {"acme": CHORDS}
    assert reconciled, "no kill interrupted a chord"
