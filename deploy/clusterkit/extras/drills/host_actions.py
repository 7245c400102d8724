"""Build and run the shell scripts that inject faults on hosts: kill, restart, partition, raise alarms."""

import ipaddress
from dataclasses import dataclass
from shlex import quote
from typing import Final, Literal

from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.remote import session
from clusterkit.ops.remote.outcomes import Task
lazy from clusterkit.ops.inventory.model import Cluster

_TABLE: Final = "clusterkit_fault"


@dataclass(frozen=True)
class Timer:
    """A timer on a host that undoes an injected fault after ``seconds``, in case the test process dies."""

    name: str
    seconds: int

    @property
    def unit(self) -> str:
        """The name of the transient systemd unit that implements the timer."""
        return f"clusterkit-{self.name}-undo"


#: Undoes a lasting fault.
SAFETY: Final = Timer("fault", 300)


@dataclass(frozen=True)
class ScriptRun:
    """The result of running scripts on several hosts: first start time, last end time, and output by host."""

    start: float
    end: float
    printed: dict[str, str]


class Hosts:
    """Builds fault scripts for a cluster and runs them on its hosts."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def run(
        self, scripts: dict[str, str], undo: dict[str, str] | None = None, timer: Timer = SAFETY
    ) -> ScriptRun:
        """Run ``scripts``, a mapping of host names to shell scripts, on all those hosts in parallel.

        ``undo`` maps hosts to cleanup scripts, in case this process dies. Each host runs its cleanup script
        when ``timer`` expires. Calling `Hosts.undo` cancels the timer.

        Raises:
            DeployError: a script failed, or a host cannot be reached.
        """
        whole = {
            host: "\n".join(
                (
                    "set -e",
                    self._safety_net(undo[host], timer) if undo and host in undo else "",
                    "date +%s.%N",
                    script,
                    "date +%s.%N",
                )
            )
            for host, script in scripts.items()
        }
        outcome = session.query(self._cluster, "fault", {"fault_scripts": whole})
        if outcome.failures:
            raise DeployError(
                "a drill script failed:\n" + "\n".join(map(str, outcome.failures)),
                next_step=self._cluster.command("status"),
            )
        lines = {host: result["stdout"].splitlines() for host, result in outcome.of(Task.RUN_SCRIPT).items()}
        return ScriptRun(
            start=min(float(each[0]) for each in lines.values()),
            end=max(float(each[-1]) for each in lines.values()),
            printed={host: "\n".join(each[1:-1]) for host, each in lines.items()},
        )

    def undo(self, scripts: dict[str, str], timer: Timer = SAFETY) -> ScriptRun:
        """Run scripts that undo a fault, and cancel the hosts' undo timers."""
        return self.run({host: f"{script}\n{self._no_safety_net(timer)}" for host, script in scripts.items()})

    def _safety_net(self, script: str, timer: Timer) -> str:
        if self._cluster.systemd:
            return (
                f"systemd-run --quiet --collect --unit={timer.unit} --on-active={timer.seconds}"
                f" /bin/sh -c {quote(script.replace('$', '$$'))}"  # systemd expands a single $
            )
        waits = f"echo $$ >{self._pid_file(timer)}; sleep {timer.seconds}; {script}"
        return f"setsid /bin/sh -c {quote(waits)} </dev/null >/dev/null 2>&1 &"

    def _no_safety_net(self, timer: Timer) -> str:
        if self._cluster.systemd:
            return f"systemctl stop {timer.unit}.timer 2>/dev/null || true"
        pid_file = self._pid_file(timer)
        return f"kill -s TERM -- -$(cat {pid_file}) 2>/dev/null || true; rm -f {pid_file}"

    def _pid_file(self, timer: Timer) -> str:
        return quote(str(self._cluster.home / f"{timer.name}.pid"))

    def _serving(self, service: str) -> str:
        """Return a shell expression that finds the name of ``service`` in systemd or supervisord.

        The name varies: a rolling update can replace worker-cpu with a service named worker-cpu.b.
        """
        if self._cluster.systemd:
            units = f"clusterkit-{service}.service 'clusterkit-{service}.?.service'"
            found = (
                f"systemctl list-units --plain --no-legend --state=active {units} | cut -d ' ' -f 1 | head -1"
            )
            return f'"$({found} | grep . || echo clusterkit-{service}.service)"'
        pattern = f"^{service}(\\.[a-z])? +RUNNING"
        found = f"{self._command('supervisorctl')} status | grep -E '{pattern}' | cut -d ' ' -f 1 | head -1"
        return f'"$({found} | grep . || echo {service})"'

    def _main_process(self, service: str) -> str:
        if self._cluster.systemd:
            return f"systemctl show --property MainPID --value {self._serving(service)}"
        return f"{self._command('supervisorctl')} pid {self._serving(service)}"

    def _command(self, name: str) -> str:
        return quote(str(self._cluster.home / "bin" / name))

    def kill(self, service: str) -> str:
        """Return a script that kills all processes of a service."""
        if self._cluster.systemd:
            return f"systemctl kill --kill-whom=all --signal=KILL {self._serving(service)}"
        return f"kill -s KILL -- -$({self._main_process(service)})"  # the supervisor gives each its own group

    def kill_children(self, service: str, times: int) -> str:
        """Return a script that kills ``times`` pool processes of the worker ``service``, one by one."""
        return f"""\
for turn in $(seq {times}); do
  main=$({self._main_process(service)})
  # A pool of one has none until the dead one is replaced.
  for try in $(seq 50); do
    set -- $(cat /proc/"$main"/task/*/children)
    [ $# = 0 ] || break
    sleep 0.2
  done
  shift $((turn % $#))
  echo "killed process $1 of {service}"
  kill -KILL "$1"
  sleep 0.7
done"""

    def kill_notifier(self, times: int) -> str:
        """Return a script that kills the dead-letter notifier ``times`` times, waiting for each restart.

        The notifier is the process that marks dead-lettered tasks as failed. A worker node restarts it.
        """
        ours = quote(f"^CLUSTERKIT_CONFIG={self._cluster.home}/")
        module = "clusterkit.runtime.services.deadletter_notifier"
        return f"""\
killed=
for turn in $(seq {times}); do
  for try in $(seq 50); do
    for found in $(grep -lsxz -e {module} /proc/[0-9]*/cmdline); do
      process=${{found%/cmdline}}
      grep -qsz {ours} "$process/environ" || continue
      sleep 1  # let it start working
      kill -KILL "${{process#/proc/}}" || continue
      killed="$killed ${{process#/proc/}}"
      break 2
    done
    sleep 0.2
  done
done
echo "killed$killed"
[ "$killed" ]"""

    def restart(self, service: str) -> str:
        """Return a script that restarts a service, gracefully."""
        if self._cluster.systemd:
            return f"systemctl restart {self._serving(service)}"
        return f"{self._command('supervisorctl')} restart {self._serving(service)}"

    def control(self, verb: Literal["start", "stop"], services: list[str]) -> str:
        """Return a script that applies ``verb`` (start or stop) to broker or result store services."""
        if self._cluster.systemd:
            return f"systemctl {verb} {' '.join(f'clusterkit-{name}.service' for name in services)}"
        return f"{self._command('supervisorctl')} {verb} {' '.join(services)}"

    def cut_off(self, addresses: list[str]) -> str:
        """Return a script that silently drops all packets from and to ``addresses``."""
        rules: dict[str, list[str]] = {"input": [], "output": []}
        for address in addresses:
            family = "ip6" if ipaddress.ip_address(address).version == 6 else "ip"  # noqa: PLR2004
            rules["input"].append(f"{family} saddr {address} drop")
            rules["output"].append(f"{family} daddr {address} drop")
        chains = "\n".join(
            f"chain {hook} {{ type filter hook {hook} priority -300; {'; '.join(found)}; }}"
            for hook, found in rules.items()
        )
        return f"nft -f - <<'RULES'\ntable inet {_TABLE} {{\n{chains}\n}}\nRULES"

    def join_again(self) -> str:
        """Return a script that reconnects a host, by removing the firewall rules that `cut_off` added."""
        return f"nft delete table inet {_TABLE} 2>/dev/null || true"

    def alarm(self, resource: Literal["memory", "disk"], *, on: bool) -> str:
        """Return a script that sets RabbitMQ's memory or disk alarm if ``on`` is true, or else clears it."""
        alarm = f"{{resource_limit, {resource}, node()}}"
        # With a space: Ansible would read two braces as a template.
        do = f"set_alarm({{ {alarm}, []}})" if on else f"clear_alarm({alarm})"
        return f"{self._command('rabbitmqctl')} --quiet eval 'rabbit_alarm:{do}.'"

    def last_lock(self) -> str:
        """Return a script that prints when Celery beat on the host last acquired the RedBeat lock."""
        return (
            "journalctl --namespace=clusterkit --unit clusterkit-scheduler --output short-unix --quiet"
            " | grep -i 'acquired lock' | tail -n 1 | cut -d' ' -f1"
        )
