"""What a producer's machine gets to read is right for that producer."""

from __future__ import annotations

import re

import pytest

from clusterkit.ops.config import producer_guide
from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime._config.cluster_file import ClusterFile

TASKS = {
    "clusterkit.call": None,
    "tasks.compute.fibonacci": "cpu",
    "tasks.crawl.crawl": "io",
    "tasks.probes.echo": None,
}
FILE = ClusterFile(
    "shop", "producer-web", "", "", ("default", "cpu", "io"), "default", "tasks.app:app", tasks=TASKS
)


@pytest.mark.parametrize(
    ("queues", "task"),
    [
        (("default", "cpu"), "tasks.compute.fibonacci"),
        (("default",), "tasks.probes.echo"),
        (("io",), "tasks.crawl.crawl"),
    ],
)
def test_the_examples_are_python_and_send_a_task_that_the_producer_may_send(
    queues: tuple[str, ...], task: str
) -> None:
    texts = producer_guide.texts(Producer(name="web", queues=queues), FILE, "runtime.whl")
    examples = re.findall("```python\n(.+?)```", texts["README.md"], re.DOTALL)
    for example in examples:
        compile(example, "README.md", "exec")
    assert len(examples) == 5
    assert set(re.findall(r'send_task\("([^"]+)"', texts["README.md"])) == {task}


def test_who_may_not_read_results_is_not_told_to_wait() -> None:
    blind = Producer(name="web", queues=("cpu",), results=False)
    assert "client.wait" not in producer_guide.texts(blind, FILE, "runtime.whl")["README.md"]
