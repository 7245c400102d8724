"""Generates docs/celery-workarounds.md, the list of patches that clusterkit applies to Celery."""

from __future__ import annotations

from pathlib import Path

from clusterkit.runtime.compat.registry import PATCHES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "celery-workarounds.md"
EXTENSIONS = Path(__file__).with_name("extensions.md")
_HEADER = """\
# Patches to Celery and other libraries

This page lists clusterkit's monkey patches and [extensions](#extensions), for maintainers. A process fails at
start-up if a library lacks a name that a patch needs. [Degraded mode](support.md#degraded-mode) patches only
the app launcher and an "export", which is a program with `celery.env`. "Producer" includes workers;
"consumer" excludes stock workers.

A script in `tests/upstream/` shows a bug without clusterkit. Raise its pinned versions and run
`make upstream`: it fails once the bug is fixed. Delete a patch when no supported version needs it.

`make reference` generates this page from `deploy/clusterkit/runtime/compat/registry.py`,
`tests/tools/patchtable.py` and `tests/tools/extensions.md`.

## In the runtime library

| Without the patch | Seen with | Applied in | Function | Evidence | Test |
| --- | --- | --- | --- | --- | --- |
"""
#: The patches that cannot use the registry. `test_workarounds.py` looks for any that are missing here.
OTHERS = """
## In a node whose tasks are greenlets or coroutines

| Target | Purpose |
| --- | --- |
| `Popen.__init__` | Mark a task's [subprocesses](howto/pools.md#subprocesses), so that they end with it. |

## In a process that runs the executor's calls

| Target | Purpose |
| --- | --- |
| `warnings.showwarning` | Return a call's warnings to its caller. |

## Under `clusterkit dev`

| Target | Purpose |
| --- | --- |
| `pdb.set_trace` | Use the command's terminal. |
| `TimeoutHandler.on_soft_timeout`, `TimeoutHandler.on_hard_timeout` | Spare a task that has stopped there. |

## In the command

| Target | Purpose | If the target has changed |
| --- | --- | --- |
| `socket.connect` | Reach the servers through SSH if there is no direct route. | Skipped with a warning \
if another library has replaced it. |
| `socket.getaddrinfo` | Accept a server's name that only the hosts can resolve. | Skipped together with \
`socket.connect`. Otherwise it wraps the function that it found. |

## In Ansible

| Target | Purpose | If the target has changed |
| --- | --- | --- |
| `_CachedModule.dump`, and the folder `ansiballz_cache` | Keep the modules' archives between runs. | \
Skipped with a warning. |
| Ansible's `__init__.py` in each archive | Added code unpacks the archive on the host, so that Python \
caches its bytecode. It runs as the module's user, usually root. | The task fails. |
| `PlaybookCLI.ask_passwords` | A subclass loads common plugins before Ansible forks. | Skipped with a \
warning. |
| The callback `v2_playbook_on_play_start` | Call `sys.exit` after an unreachable host in a play with \
`any_errors_fatal`. | Ansible warns that the callback has failed. |
| `dataclasses._is_type` | Define this name, which Ansible reads and Python 3.15 lacks. Also in the command \
and in modules. | An existing value is never replaced. |

## In Flower

| Target | Purpose | If the target has changed |
| --- | --- | --- |
| `flower.urls.handlers` | Add [the kit's pages](howto/pages.md), in place of Flower's own; check logins. | \
Flower does not start. |
| `flower.urls.settings` | Load the kit's templates in place of Flower's. | Flower does not start. |

## Process-wide settings

These use public interfaces, and replace no code.

| Setting | Process | Purpose |
| --- | --- | --- |
| `gc.set_threshold` | The command, Ansible and its modules | Collect garbage less often. |
| `gc.freeze` | Workers and the scheduler; short-lived processes at exit | Skip existing objects in later \
collections. |
| `sys.setswitchinterval` | Flower | Keep actions responsive during a burst of events. |
| `AsyncHTTPClient.configure` | Flower | Trust the CA of the broker's HTTP API. |
| Celery's `revoked.maxlen` | Workers | Limit the number of revoked ids that a node lists. |
"""


def _link(evidence: str) -> str:
    if "#" in evidence:  # GitHub redirects if the number is that of a pull request
        return f"[{evidence.partition('/')[2]}](https://github.com/{evidence.replace('#', '/issues/')})"
    return f"`{evidence}`" if evidence.startswith("tests/upstream/") else evidence


def document() -> str:
    """Return the Markdown text of docs/celery-workarounds.md, which lists clusterkit's patches to Celery."""
    rows = []
    for patch in PATCHES:
        roles = ", ".join(str(role.name).lower().replace("_", " ") for role in patch.roles)
        evidence = ", ".join(map(_link, patch.evidence))
        cells = (patch.fixes, patch.versions, roles, f"`{patch.function}`", evidence, f"`{patch.test}`")
        rows.append(f"| {' | '.join(cells)} |\n")
    return _HEADER + "".join(rows) + OTHERS + "\n" + EXTENSIONS.read_text(encoding="utf-8")


if __name__ == "__main__":
    PAGE.write_text(document(), encoding="utf-8")
