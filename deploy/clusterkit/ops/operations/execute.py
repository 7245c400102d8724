"""`clusterkit exec`: run a command with the deployed user, release and variables of a worker node."""

import os
import shlex
import subprocess
from configparser import RawConfigParser
from typing import Final

from supervisor.datatypes import dict_of_key_value_pairs

from clusterkit.ops.config.roles import worker
from clusterkit.ops.state import lock
from clusterkit.ops.state.sharing import host_ssh, shared
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.release import command as runner
lazy from clusterkit.ops.inventory.model import Cluster

#: Sets the variables of the active slot of the node $node, from the files of `clusterkit_units.py`.
#: The pipes of SSH belong to the login's user, so the command could not open /dev/stdin.
_FROM_UNIT: Final = """\
unit=$(grep -lsx X-ClusterkitSlot=active /etc/systemd/system/clusterkit-worker-$node.*service | head -n 1)
name=${unit#*/clusterkit-}
if [ "$unit" ]; then set -a; . "/etc/clusterkit/${name%.service}.env"; set +a; fi
for stream in /dev/fd/0 /dev/fd/1 /dev/fd/2; do if [ -p $stream ]; then chown $user $stream; fi; done
"""
#: Unlike runuser, setpriv leaves no process behind that would kill the command 2 s after a SIGTERM.
_START: Final = """\
fail() {{ echo "$1; first run: "{deploy} >&2; exit 125; }}
[ "$CLUSTERKIT_RELEASE" ] || fail "node $node is not deployed on this host"
venv={home}/releases/$CLUSTERKIT_RELEASE/venv
[ -e "$venv"/lib/python*/site-packages/clusterkit/runtime/release/command.py ] ||
    fail "release $CLUSTERKIT_RELEASE was built before clusterkit had this command"
cd {home}/worker/state && exec {as_user} "$venv/bin/python" -I -m {runner} {token} "$@"
"""
#: The brackets keep grep from finding itself.
_SIGNAL: Final = "kill -{} $(grep -lsxz '[e]xec-{}' /proc/[0-9]*/cmdline | cut -d/ -f3) 2>/dev/null"
_AS_ROOT: Final = 'test "$(id -u)" = 0 || set -- sudo -n "$@"; exec "$@"'
_SSH_FAILED: Final = 255


def execute(cluster: Cluster, command: list[str], node: str, host: str) -> None:
    """Run ``command`` as ``node`` on ``host``, by default the first of each, and record it in the audit log.

    Raises:
        BadInputError: no such node runs on such a host.
        ClusterkitError: the command failed; the error has its exit code.
    """
    places = [(each.name, name) for name in cluster.group("workers") for each in cluster.nodes_on(name)]
    matches = [place for place in places if node in {"", place[0]} and host in {"", place[1]}]
    if not matches:
        named = f" named {node!r}" if node else ""
        raise BadInputError(
            f"{host or f'cluster {cluster.name!r}'} runs no worker node{named}",
            next_step=f"choose --node and --host from: {', '.join(map('@'.join, places)) or 'none'}",
        )
    node, host = matches[0]
    user, token = worker.owner_of(cluster), os.urandom(8).hex()
    start = _START.format(
        deploy=shlex.quote(cluster.command("up")),
        home=shlex.quote(str(cluster.home)),
        as_user="setpriv --reuid $user --regid $user --init-groups --no-new-privs" if user else "",
        runner=runner.__name__,
        token=f"exec-{token}",
    )
    variables = [*worker.HOOK_VARIABLES, f"TERM={os.environ.get('TERM', 'dumb')}"]
    script = f"node={node} user={user}\n{_FROM_UNIT if cluster.on_hosts else ''}{start}"
    shell = ["/bin/sh", "-c", script, "exec", *command]
    with lock.audited(cluster, host):
        shared.push_audit(cluster)  # colleagues see an open shell, even if this machine dies
        if cluster.on_hosts:
            login = host_ssh.logins(cluster, [host]).get(host, [])

            def forward(number: int) -> bool:
                kill = _as_root(login, ["/bin/sh", "-c", _SIGNAL.format(number, token)], terminal=False)
                return not subprocess.call(kill, stdin=subprocess.DEVNULL, start_new_session=True)

            remote = _as_root(login, ["env", "-i", *variables, *shell], terminal=runner.has_terminal())
            code = runner.wait_for(remote, forward)
        else:
            base = dict(variable.split("=", 1) for variable in variables)
            code = runner.wait_for(shell, env=base | _local_variables(cluster, node))
        if code:
            error = ClusterkitError(f"the command exited with code {code} on {node}@{host}")
            if code == _SSH_FAILED and cluster.on_hosts:
                error = ClusterkitError(
                    f"SSH to {host} failed (see above), or the command exited with code {code}",
                    next_step="if the login failed, nothing ran, and --host selects another host. If the"
                    " connection was lost later, the command may still run there",
                )
            error.exit_code = code
            raise error


def _as_root(login: list[str], command: list[str], *, terminal: bool) -> list[str]:
    """Return the command line that runs ``command`` as root through ``login``, or here if that is empty."""
    command = ["/bin/sh", "-c", _AS_ROOT, "sh", *command]
    if not login:
        return command
    # The last of -T and -t counts. The level hides "Connection closed".
    return [*login[:-2], "-oLogLevel=ERROR", *(["-tt"] if terminal else []), *login[-2:], shlex.join(command)]


def _local_variables(cluster: Cluster, node: str) -> dict[str, str]:
    """Return the variables of the active slot of ``node``, from the files of `clusterkit_programs.py`."""
    files = RawConfigParser()
    files.read(cluster.home.glob("supervisor/sets/*.conf"), encoding="utf-8")
    for section, options in files.items():
        if section.partition(".")[0] == f"program:worker-{node}" and options["clusterkit_slot"] == "active":
            return dict(dict_of_key_value_pairs(options["environment"].replace("%%", "%")))
    return {}
