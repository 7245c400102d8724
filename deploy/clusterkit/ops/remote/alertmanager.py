"""Sends a test alert, lists alerts and silences them, with `amtool` on the monitors over SSH.

Alertmanager has no login, so it listens only on loopback. Its API does not tell what became of a
notification, and before 0.27 its metrics do not name the receiver. The outcome is therefore read in its log.

Only the log level `debug` has a line for a success, so Alertmanager runs at that level. A sender of our own
would test another path than the alerts take. Publishing the API through nginx would need another permission,
because the API can silence every alert.
"""

import json
import re
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from clusterkit.ops.config import alerts, monitoring, urls
from clusterkit.ops.state.sharing import host_ssh
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.masking import masker
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds for one program on a monitor, including SSH's 25 s to connect.
_TIMEOUT: Final = 40
#: The log lines of an attempt to notify, in Alertmanager 0.25 to 0.33.
_ATTEMPT: Final = re.compile(r'msg="Notify (success|attempt failed)')
_REFUSAL: Final = re.compile(r"(\w+)/\w+\[\d+]: notify retry canceled[^:]*: (.*)")
_FIELD: Final = re.compile(r' (\w+)=(?:"((?:[^"\\]|\\.)*)"|(\S+))')


@dataclass(frozen=True)
class Outcome:
    """What became of the test alert from ``monitor`` to ``receiver``. ``error`` is empty if it arrived."""

    monitor: str
    receiver: str
    error: str


class Monitor:
    """The Alertmanager on ``host``. Its methods raise `ClusterUnreachableError` if it does not answer."""

    def __init__(self, cluster: Cluster, host: str, login: list[str]) -> None:
        self.cluster, self.host, self._login = cluster, host, login

    def _run(self, *command: str) -> str:
        program = json.dumps(f"import os; os.execvp({command[0]!r}, {command!r})") + "\n"
        try:
            done = subprocess.run(
                self._login, input=program, capture_output=True, text=True, timeout=_TIMEOUT, check=True
            )
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            reason = (
                error.stderr.strip().rpartition("\n")[2] if isinstance(error.stderr, str) else "timed out"
            )
            raise ClusterUnreachableError(
                f"{command[0]} failed on {self.host}: {reason}",
                next_step=self.cluster.command("status"),
            ) from None
        return done.stdout

    def amtool(self, *arguments: str) -> str:
        """Return the output of `amtool`, which is JSON for a query."""
        url = f"http://127.0.0.1:{self.cluster.ports.alertmanager}"
        return self._run("amtool", f"--alertmanager.url={url}", "--output=json", *arguments)

    def log(self, since: float) -> str:
        """Return Alertmanager's log from the Unix time ``since`` of the host's clock."""
        unit = ("--namespace=+clusterkit", "--unit=clusterkit-alertmanager")
        return self._run("journalctl", *unit, "--output=cat", "--all", f"--since=@{since:.6f}")

    def test(self, timeout: float) -> list[Outcome]:
        """Send an alert, and wait up to ``timeout`` seconds for the answer of each receiver."""
        cluster, label = self.cluster, f'test="{uuid.uuid4().hex[:8]}"'
        since, ends = float(self._run("date", "+%s.%N")), time.monotonic() + timeout
        self.amtool(
            *(
                "alert",
                "add",
                f'alertname="{alerts.TEST}"',
                f'cluster="{cluster.name}"',
                "severity=delivery",
                label,
            ),
            f'--annotation=summary="{cluster.name}: this is a test of the alerts from {self.host}"',
            '--annotation=description="Nothing is wrong. The test resolves in about 6 minutes."',
            f'--annotation=link="{urls.flower(cluster, self.host)}"',
            # An alert that is older than `group_wait` is sent at once.
            f"--start={datetime.fromtimestamp(since - 60, UTC).isoformat()}",
        )
        (alert,) = json.loads(self.amtool("alert", "query", "--active", "--silenced", label))
        routed = [receiver["name"] for receiver in alert["receivers"] if receiver["name"] != "nobody"]
        while not (errors := _errors(self.log(since))).keys() >= set(routed) and time.monotonic() < ends:
            time.sleep(1)
        silence = (
            "the alert is silenced" if alert["status"]["silencedBy"] else f"no answer in {timeout:.0f} s"
        )
        results = dict.fromkeys(cluster.alerts.called, f"not deployed; run {cluster.command('up')}")
        results |= {name: errors.get(name, silence) for name in routed}
        return [Outcome(self.host, name, error) for name, error in results.items()]


def _errors(log: str) -> dict[str, str]:
    """Return receiver -> the error of its last attempt in ``log``, or "". URLs are secret, and left out."""
    errors = {}
    for line in log.splitlines():
        fields = {key: quoted.replace('\\"', '"') or plain for key, quoted, plain in _FIELD.findall(line)}
        error = masker.without_urls(fields.get("err", ""))
        error = error.replace('channel "": ', "")  # a Slack webhook has its own channel, so none is set
        if attempt := _ATTEMPT.search(line):
            errors[fields["receiver"]] = "" if attempt[1] == "success" else error or "failed"
        elif refusal := _REFUSAL.match(error):
            errors[refusal[1]] = refusal[2]
    return errors


def monitors(cluster: Cluster) -> list[Monitor]:
    """Return the cluster's monitors. Raise `BadInputError` if they run no Alertmanager."""
    if not cluster.prometheus:
        raise BadInputError(
            f"cluster {cluster.name} runs no Alertmanager",
            next_step=f"on a cluster of hosts, {monitoring.ADD_RECEIVER}",
        )
    logins = host_ssh.commands(cluster, cluster.group("monitors"))
    return [Monitor(cluster, host, login) for host, login in logins.items()]


def test(hosts: list[Monitor], timeout: float) -> list[Outcome]:
    """Send a test alert through each monitor, because each may have to send alone."""

    def outcomes(monitor: Monitor) -> list[Outcome]:
        try:
            return monitor.test(timeout)
        except ClusterUnreachableError as error:
            return [Outcome(monitor.host, name, str(error)) for name in monitor.cluster.alerts.called]

    with ThreadPoolExecutor() as pool:
        return [outcome for results in pool.map(outcomes, hosts) for outcome in results]


def answering(hosts: list[Monitor]) -> list[Monitor]:
    """Return those ``hosts`` whose Alertmanager answers. Raise `ClusterUnreachableError` if none does."""
    with ThreadPoolExecutor() as pool:
        errors = [future.exception() for future in [pool.submit(host.amtool, "silence") for host in hosts]]
    if errors[0] and all(errors):
        raise errors[0]
    return [host for host, error in zip(hosts, errors, strict=True) if not error]


def listing(hosts: list[Monitor]) -> dict[str, list[dict[str, Any]]]:
    """Return the `alerts` that fire on any of ``hosts``, and the `silences`. Times are in ISO 8601."""
    query = ("alert", "query", "--active", "--silenced", f'alertname!="{alerts.HEARTBEAT}"')
    firing = {
        alert["fingerprint"]: {
            "name": alert["labels"]["alertname"],
            "severity": alert["labels"].get("severity", ""),
            "since": alert["startsAt"],
            "summary": alert["annotations"].get("summary", ""),
            "link": alert["annotations"].get("link", ""),
            "silenced": bool(alert["status"]["silencedBy"]),
            "labels": alert["labels"],
        }
        for host in hosts
        for alert in json.loads(host.amtool(*query)) or ()
    }
    silences = [
        {
            "id": silence["id"],
            "labels": {matcher["name"]: matcher["value"] for matcher in silence["matchers"]},
            "until": silence["endsAt"],
            "who": silence["createdBy"],
            "reason": silence["comment"],
        }
        for silence in json.loads(hosts[0].amtool("silence", "query")) or ()
    ]
    return {"alerts": list(firing.values()), "silences": silences}


def silence(monitor: Monitor, alert: str, duration: str, reason: str, who: str) -> str:
    """Silence ``alert``, or else all pages and tickets, and return the silence's id. The monitors share it.

    Raises:
        BadInputError: no rule has that name, or ``duration`` is not like `2h`.
    """
    (group,) = alerts.rules(monitor.cluster, "", monitor.host)["groups"]
    names = sorted({rule["alert"] for rule in group["rules"]} - {alerts.HEARTBEAT})
    if alert and alert not in names:
        raise BadInputError(f"unknown alert {alert!r}. {did_you_mean(alert, names, otherwise='Alerts')}")
    if not re.fullmatch(r"[1-9]\d{0,3}[mhd]", duration):
        raise BadInputError(f"invalid duration {duration!r}", next_step="use one such as 30m, 2h or 1d")
    matcher = f'alertname="{alert}"' if alert else 'severity=~"page|ticket"'
    options = (f"--duration={duration}", f"--comment={reason}", f"--author={who}")
    return monitor.amtool("silence", "add", matcher, *options).strip()
