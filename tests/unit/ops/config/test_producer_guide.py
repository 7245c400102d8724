"""The README that is exported with a producer's credentials."""

from __future__ import annotations

import re

import pytest

from clusterkit.ops.config import producer_guide
from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.contract.cluster_file import ClusterFile

TASKS = {
    "clusterkit.call": None,
    "tasks.compute.fibonacci": "cpu",
    "tasks.crawl.crawl": "io",
    "tasks.probes.echo": None,
}
FILE = ClusterFile(
    "shop", "producer-web", "", "", ("default", "cpu", "io"), "default", "tasks.app:app", tasks=TASKS
)


@pytest.mark.parametrize(("queues", "queue"), [(("cpu", "default"), "default"), (("io",), "io")])
def test_examples_are_valid_python_and_send_only_the_probe(queues: tuple[str, ...], queue: str) -> None:
    texts = producer_guide.texts(Producer(name="web", queues=queues), FILE, "runtime.whl")
    examples = re.findall("```python\n(.+?)```", texts["README.md"], re.DOTALL)
    for example in examples:
        compile(example, "README.md", "exec")
    assert len(examples) == 5
    sent = set(re.findall(r"send_task\((.+?)\)", texts["README.md"]))
    assert sent == {f'"clusterkit.probe", queue="{queue}"'}
    assert not any(task in texts["README.md"] for task in TASKS)


def test_examples_do_not_wait_without_result_permission() -> None:
    blind = Producer(name="web", queues=("cpu",), results=False)
    assert "client.wait" not in producer_guide.texts(blind, FILE, "runtime.whl")["README.md"]


def test_examples_call_configure_after_the_apps_configuration() -> None:
    readme = producer_guide.texts(Producer(name="web", queues=("cpu",)), FILE, "runtime.whl")["README.md"]
    for example in re.findall("```python\n(.+?)```", readme, re.DOTALL):
        assert not re.search(r"config_from_object|\.conf\b", example.partition("configure(")[2])


def test_the_export_of_a_local_cluster_works_where_it_is() -> None:
    texts = producer_guide.texts(Producer(name="web", queues=("cpu",)), FILE, "runtime.whl", "/home/ann/web")
    assert texts["web.env"] == "CLUSTERKIT_CONFIG=/home/ann/web/cluster.json\n"
    assert "sudo" not in texts["README.md"]
