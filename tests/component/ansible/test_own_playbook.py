"""The example in ansible/README.md: a team's own playbook runs on a cluster's inventory."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from pathlib import Path

from clusterkit.ops.inventory import loader
from tests.support.harness import BIN, ENVIRONMENT, ROOT


def test_a_teams_playbook_runs_on_the_hosts_and_groups_of_an_inventory(tmp_path: Path) -> None:
    guide = (ROOT / "ansible/README.md").read_text(encoding="utf-8")
    inventory = shutil.copytree(ROOT / "deploy/clusters/example", tmp_path / "deploy/clusters/production")
    (inventory / loader.VAULT_FILE).write_text("$ANSIBLE_VAULT;1.1;AES256\n00\n")
    for name, text in re.findall(r"```yaml\n# (\S+)\n(.*?)```", guide, re.DOTALL):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(
            text.replace("/etc/motd", f'"{tmp_path}/{{{{ inventory_hostname }}}}.motd"')
        )
    program, *arguments = shlex.split(re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)[0])
    on_this_machine = f"ansible_connection=local ansible_become=false ansible_python_interpreter={BIN}/python"
    done = subprocess.run(
        [BIN / program, *arguments, "--extra-vars", on_this_machine],
        cwd=tmp_path,
        env={name: value for name, value in ENVIRONMENT.items() if not name.startswith("ANSIBLE_")}
        | {"ANSIBLE_HOME": str(tmp_path / "home"), "ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED": "true"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert {file.stem: file.read_text() for file in tmp_path.glob("*.motd")} == dict.fromkeys(
        ("h4", "h5", "h6"), "Worker of production (payments). Brokers: h1 h2 h3\n"
    )


def test_ansible_doc_describes_every_module(tmp_path: Path) -> None:
    library = ROOT / "ansible/library"
    names = sorted(path.stem for path in library.glob("*.py"))
    done = subprocess.run(
        [BIN / "ansible-doc", "--module-path", library, *names],
        env=ENVIRONMENT | {"ANSIBLE_HOME": str(tmp_path)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert [name for name in names if f"/{name}.py" not in done.stdout] == [], done.stderr
