"""What the actions of a release cost for each host. The connections are stand-ins."""

from __future__ import annotations

import itertools
import runpy
import tarfile
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from clusterkit.ops.common.resources import prepare_for_ansible
from clusterkit.ops.state.sharing import layer
from tests.support.fakes import readiness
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


def wait_for(socket, exited=(), **patched):
    """Return the result of a wait for new nodes at `socket`, and the number of its checks over SSH."""
    kind = action_class("services")
    kind._wait.__globals__.update(patched)
    host = action(kind, socket=socket, queues={})
    applied = {"changed": True, "started": ["worker-a"], "joining": [], "pids": {}}
    host._execute_module, host._remove_tmp_path = mock.Mock(return_value=applied), mock.Mock()
    host._exited = mock.Mock(return_value=list(exited))
    result = host.run(task_vars={"inventory_hostname": "h1"})
    assert result.items() >= applied.items(), "the rescue tasks need it"
    return result, host._exited.call_count


def test_a_slow_start_is_checked_ever_less_often_over_ssh():
    with readiness.answering(lambda _: time.sleep(1) or ("", "")) as socket:
        result, checks = wait_for(socket, _INTERVAL=0.01)
    assert not result.get("failed")
    assert 0 < checks <= 15, "even if the reply took five minutes"


def test_a_node_that_exits_between_two_checks_does_not_pass():
    clock = mock.Mock(**{"monotonic.side_effect": itertools.count(step=5)})
    with readiness.answering(lambda _: ("", "")) as socket:
        result, _ = wait_for(socket, ["worker-cpu.b"], time=clock)
    assert result["msg"] == "worker-cpu.b exited during start-up"


def test_a_refusal_names_the_first_service():
    with readiness.answering(lambda _: ("worker-a\nworker-b\n", "too slow\n")) as socket:
        result, _ = wait_for(socket)
    assert (result["failed"], result["msg"], result["service"]) == (True, "too slow", "worker-a")


def test_nothing_is_asked_after_the_playbook_was_stopped():
    reply = mock.Mock(return_value=("", ""))
    with readiness.answering(reply) as socket:
        result, _ = wait_for(socket, os=mock.Mock(**{"getppid.side_effect": [2, 1]}))
    assert result["msg"] == "the playbook was stopped"
    assert not reply.called


def test_new_nodes_do_not_pass_if_the_command_has_died():
    with readiness.answering(lambda _: None) as socket:
        assert "did not answer" in wait_for(socket)[0]["msg"]
    assert "did not answer" in wait_for(socket)[0]["msg"]
