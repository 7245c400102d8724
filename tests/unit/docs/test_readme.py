"""The README's inventory is a valid one."""

import re

from clusterkit.ops.inventory import loader
from tests.tools.reference import ROOT


def test_the_readmes_inventory_has_a_prefork_and_a_gevent_node(tmp_path):
    folder = tmp_path / "deploy/clusters/production"
    for name, text in re.findall(r"```yaml\n# (\S+)\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\nversion = "1"\n')
    cluster = loader.load("production", tmp_path)
    assert [node.pool for node in cluster.worker_nodes] == ["prefork", "gevent"]
    assert len(cluster.group("brokers")) == 3
