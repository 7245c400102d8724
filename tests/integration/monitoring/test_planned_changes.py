"""Healthy releases and a planned restart raise nothing on the Overview, and leave no incident."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.support.clients import browser
from tests.support.harness import WAIT_TIMEOUT, eventually

pytestmark = [pytest.mark.long, pytest.mark.redeploys({})]


def test_five_releases_and_a_restart_raise_nothing(cluster, app):
    is_over, seen, results = threading.Event(), [], []

    def alarms():
        page = web.get("/?format=json").json()
        return [*page["problems"], *(text for text in page["remarks"] if "a restart is running" not in text)]

    def watch():
        while not is_over.wait(0.5):
            results.append(app.send_task("tasks.probes.echo", [1]))
            try:
                seen.append(alarms())
            except httpx.TransportError:  # Flower is restarting
                continue

    def incidents():
        file = cluster.home / "flower/state/incidents.json"
        stored = json.loads(file.read_text())["incidents"] if file.exists() else []
        return {(each["what"], each["since"]) for each in stored if each["id"] != "planned-change"}

    with browser.viewer(cluster) as web, ThreadPoolExecutor(1) as thread:
        eventually(lambda: not alarms(), what="the Overview is green", cluster=cluster, every=1)
        before, watching = incidents(), thread.submit(watch)
        try:
            for number in range(5):
                cluster.settings(environment={"EDITION": str(number)})
                cluster.make("cluster-release")
            cluster.make("cluster-restart", f"SERVICE={cluster.running_slot('worker-default')}")
            count = len(seen)
            eventually(lambda: len(seen) > count + 40, what="20 s have passed")
        finally:
            is_over.set()
        watching.result()
    assert [found for found in seen if found] == []
    assert incidents() == before
    assert {result.get(WAIT_TIMEOUT) for result in results} == {1}
