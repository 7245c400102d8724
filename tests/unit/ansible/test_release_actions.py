"""What the actions of a release cost for each host. The connections are stand-ins."""

from __future__ import annotations

import itertools
import runpy
import sys
import tarfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from clusterkit.ops.common.resources import prepare_for_ansible
from clusterkit.ops.state.sharing import layer
from tests.support.harness import ROOT


def action_class(name):
    prepare_for_ansible()
    return runpy.run_path(f"{ROOT}/ansible/plugins/action/{name}.py")["ActionModule"]


def action(kind, **arguments):
    task = mock.MagicMock(args=arguments, async_val=0, check_mode=False)
    connection = mock.MagicMock(**{"_shell.tmpdir": "/remote"})
    return kind(task, connection, mock.MagicMock(), mock.MagicMock(), mock.MagicMock())


def test_hosts_that_lack_the_same_wheels_share_one_upload(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_UPLOADS", str(tmp_path))
    archive, kind = tmp_path / "r1-cp3.tar", action_class("release_install")
    with tarfile.open(archive, "w") as tar:
        for name in ("a.whl", "b.whl"):
            layer.link(
                tar, name, layer.store(tmp_path, [name], lambda path: zipfile.ZipFile(path, "w").close())
            )

    def upload(missing):
        host = action(kind, archive=str(archive))
        host._execute_module = mock.Mock(side_effect=[{"missing": missing}, {"changed": True}])
        host._transfer_file, host._remove_tmp_path = mock.Mock(), mock.Mock()
        assert host.run(task_vars={})["changed"]
        file = Path(host._transfer_file.call_args.args[0])
        with tarfile.open(file) as tar:
            assert [member.name for member in tar if member.isfile()] == sorted(missing)
        return file

    with ThreadPoolExecutor() as pool:
        files = list(pool.map(upload, [["a.whl", "b.whl"], ["b.whl", "a.whl"], ["a.whl"]]))
    assert files[0] == files[1] != files[2]


def test_a_slow_start_is_checked_ever_less_often_over_ssh():
    kind = action_class("service_handover")
    kind._wait.__globals__["_INTERVAL"] = 0.01
    services = {"started": [], "joining": [], "pids": {}}
    host = action(
        kind, command=[sys.executable, "-c", "import time; time.sleep(1)"], services=services, queues={}
    )
    host._exited = mock.Mock(return_value=[])
    assert host._wait("h1") == ("", [], [])
    assert 0 < host._exited.call_count <= 15, "even if the command took five minutes"


def test_a_node_that_exits_between_two_checks_does_not_pass():
    kind, services = action_class("service_handover"), {"started": [], "joining": [], "pids": {}}
    clock = mock.Mock(**{"monotonic.side_effect": itertools.count(step=5)})
    kind._wait.__globals__["time"] = clock
    host = action(kind, command=["true"], services=services, queues={})
    host._exited = mock.Mock(return_value=["worker-cpu.b"])
    assert host._wait("h1")[0] == "worker-cpu.b exited during start-up"
