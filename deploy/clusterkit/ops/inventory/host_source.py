"""Read hosts and their connection variables with Ansible, as for the inventory that `hosts_from` names.

Most of Ansible's error output is dropped, because it quotes lines of scripts and variable files.
"""

import contextlib
import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final, NamedTuple

from clusterkit.ops.common import durable, resources
from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.inventory.model import GROUPS
from clusterkit.runtime.masking import masker
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model.settings import HostSource

#: Host name -> its connection variables, and its roles as `groups`.
Hosts = dict[str, dict[str, Any]]


class Answer(NamedTuple):
    """A source's hosts, and a message for each role whose pattern has a name that the source lacks."""

    hosts: Hosts
    unknown: dict[str, str]


#: Seconds that a source may take if the command cannot do without it.
TIMEOUT: Final = 120
#: In the state directory: the deployed `Hosts`, as the source last described them.
_SAVED: Final = "hosts.json"
#: The lines of Ansible's output that are shown. Others quote the source's files, which may have secrets.
_CAUSE: Final = re.compile(r"^\[(?:ERROR\]: |WARNING\]: (?=.*'(?:script|auto)' plugin))(.*)", re.MULTILINE)
#: The last line of a script's error output, which is the exception of a traceback.
_LAST_WORDS: Final = re.compile(
    r"^Standard error from inventory script:\n(?:.*\n)*?(.+)\n+\[(?:WARN|ERROR)", re.MULTILINE
)
#: The keys of ansible.cfg that name inventories and secret files.
_FILE_KEYS: Final = re.compile(
    r"^(?:inventory|private_key_file|\w+_password_file|vault_identity_list)\s*[=:](.*)", re.MULTILINE
)
#: By the inventory's directory: what the source has returned to this command.
answers: dict[Path, Answer | InventoryError] = {}
#: The inventories whose hosts this command takes from the source, because it may add and remove hosts.
following: set[Path] = set()
#: The sources of the inventories that this command has loaded, which may be outside `deploy/clusters/`.
loaded: set[Path] = set()


def locate(written: str, directory: Path, root: Path) -> Path:
    """Return the path of the source that the inventory ``directory`` names as ``written``."""
    near, far = (Path(os.path.normpath(base / Path(written).expanduser())) for base in (directory, root))
    return near if near.exists() else far


def files(source: Path, app: Path) -> set[Path]:
    """Return the paths in the folder ``app`` that belong to the inventory ``source``, and may have passwords.

    That is its whole Ansible project, unless that folder also has the app's code.
    """
    folders = [folder for folder in (source, *source.parents) if folder.is_relative_to(app)]
    paths = {source, source.resolve()}
    for folder in folders:
        # `*/` finds the variables of other environments.
        for pattern in ("group_vars", "host_vars", "*/group_vars", "*/host_vars"):
            paths.update(folder.glob(pattern))
        if (config := folder / "ansible.cfg").is_file():
            named = re.findall(r"[^\s,@]+", " ".join(_FILE_KEYS.findall(config.read_text(errors="replace"))))
            paths |= {config, *(Path(os.path.normpath(folder / name)) for name in named)}
            if not any((*folder.glob("__init__.py"), *folder.glob("*/__init__.py"))):
                paths.add(folder)
    return {path for path in paths if app in path.parents and path.exists()}


def ask(source: HostSource, directory: Path, root: Path, timeout: float = TIMEOUT) -> Answer:
    """Return the hosts of ``source`` for the inventory ``directory``. A command `read`s them only once."""
    if directory not in answers:
        try:
            answers[directory] = read(locate(source.inventory, directory, root), source, timeout=timeout)
        except InventoryError as error:
            answers[directory] = error
    if isinstance(answer := answers[directory], InventoryError):
        raise answer
    return answer


def read(
    path: Path, source: HostSource, *, own: dict[str, str] | None = None, timeout: float = TIMEOUT
) -> Answer:
    """Read the inventory ``path`` with Ansible. ``own`` is the environment for clusterkit's own Ansible.

    Without it, the Ansible on the PATH runs, which has the libraries of the team's cloud plugins.

    Raises:
        InventoryError: any part of the inventory is unreadable, or it takes more than ``timeout`` seconds.
    """
    folders = [folder for folder in (path, *path.parents) if folder.is_dir()]
    trusted = (folder for folder in folders if not folder.stat().st_mode & stat.S_IWOTH)  # as Ansible does
    project = next((folder for folder in trusted if (folder / "ansible.cfg").exists()), folders[0])
    command = Path(shutil.which("ansible-inventory") or os.devnull).read_text(errors="replace")
    python = not own and re.match(r"#! ?(/\S+/python[\d.]*)\s", command)
    patterns = {group: pattern for group in GROUPS if (pattern := getattr(source, group))}
    with tempfile.NamedTemporaryFile("r") as output, tempfile.TemporaryFile("w+", errors="replace") as log:
        request = json.dumps([output.name, patterns, source.address, str(path), not own])
        process = subprocess.Popen(
            [python[1] if python else sys.executable, resources.KIT / "ansible/bin/read-inventory", request],
            cwd=folders[0] if own else project,
            env=os.environ | (own or {}),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(timeout)
        finally:
            if is_hung := process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
        log.seek(0)
        printed, answer = log.read(), output.read()
    causes = [f"no answer within {timeout:g} s"] if is_hung else _CAUSE.findall(printed)
    causes += [masker.without_urls(f"the script printed: {line}") for line in _LAST_WORDS.findall(printed)]
    # Ansible does not evaluate such text if it comes from a cloud's tags, but would in the file of `write`.
    if has_template := not own and re.search(r'"([^"]+)": "(?:[^"\\]|\\.)*?(\{[{%#]|#jinja2)', answer):
        causes = [f"a host's {has_template[1]} has a template that Ansible does not trust"]
    if process.wait() or has_template:
        details = f"cd {shlex.quote(str(project))} && ansible-inventory --graph -i {shlex.quote(str(path))}"
        raise InventoryError(
            f"cannot read the hosts from {path}:", causes, next_step=f"for details: {details}"
        )
    hosts, unknown, names = json.loads(answer)
    problems = {}
    for group, name in unknown:
        hint = did_you_mean(name, names)
        problems[group] = f"{source.inventory} has no group or host {name!r}" + (
            f". {hint}" if hint.startswith("Did") else ""
        )
    return Answer(hosts, problems)


def saved(state_dir: Path) -> Hosts:
    """Return the deployed hosts as this machine last saw them, or {}."""
    text = (state_dir / _SAVED).read_text(encoding="utf-8") if (state_dir / _SAVED).exists() else "{}"
    return dict(json.loads(text.replace("<root>/", _root(state_dir))))


def save(hosts: Hosts, state_dir: Path) -> None:
    """Save ``hosts`` for `saved`. Paths into the project, such as a key file's, stay valid if it is moved."""
    store(state_dir / _SAVED, json.dumps(hosts).replace(_root(state_dir), "<root>/").encode())


def _root(state_dir: Path) -> str:
    return json.dumps(f"{state_dir.parents[1]}/").strip('"')


def write(hosts: Hosts, state_dir: Path) -> Path:
    """Write ``hosts`` as a hosts.yml. Its path depends on its content, so no other command replaces it."""
    groups: dict[str, Any] = {group: {"hosts": {}} for group in GROUPS}
    for name, host in sorted(hosts.items()):
        for group in host["groups"]:
            groups[group]["hosts"][name] = {key: value for key, value in host.items() if key != "groups"}
    content = json.dumps(groups, indent=1, ensure_ascii=False).encode()
    path = state_dir / "hosts" / hashlib.sha256(content).hexdigest()[:16] / "hosts.yml"
    if not path.exists():
        for folder in (state_dir, path.parent):
            durable.make_directory(folder, 0o700)
        store(path, content)
    return path


def store(path: Path, content: bytes) -> None:
    """Replace the private file ``path``. Commands that hold no lock may do so at the same time."""
    durable.write(own := path.with_suffix(f".{os.getpid()}"), content)
    own.replace(path)
