#!/usr/bin/python
"""Ansible module: query and reconfigure a running Valkey or Redis server and its Sentinel.

States:
    query: Ask all Sentinels, or else read the local Sentinel's configuration, and change nothing. Also
        returns the Sentinels' `epoch`, which grows with each failover, whether the host has `data`, and the
        existing configuration `files` that the server and Sentinel rewrite.
    ready: Wait until the server is the master or a synchronized replica, and its Sentinel knows all the
        others. Update users, certificates, size and quorum without a restart. Also returns `version`.
    fits: Fail if the running server would shrink to less than its data needs, and change nothing. The new
        size is the deployed size, which a restart restores.
    renewed: Reload the server's certificate, even if the old one has expired. Also returns whether the
        Sentinel's certificate has `expired`.
    replica: Fail over to another server if this one is the master, and wait until this one is in sync.

`password` is that of the user `operator`. `sentinel_port` is 0 for a single server. Every state returns
`address`, the address of the `master` ("" if unknown), and the settings that were `updated`.
"""

from __future__ import annotations

import hashlib
import math
import os
import re
import socket
import ssl
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_logs import last_lines, with_lines
from ansible.module_utils.clusterkit_resp import ReplyError, command, reply

DOCUMENTATION = """
module: valkey_cluster
short_description: Query and reconfigure a Valkey or Redis server and its Sentinel
description:
  - Finds the master, waits for replication, reloads users and certificates, and fails over.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

_POLL = 0.2
# Seconds to wait for a reply.
_REPLY_TIMEOUT = 3.0
# Maximum milliseconds for which the master pauses writes during a failover.
_WRITE_PAUSE_MS = "10000"
# Seconds of silence after which a replica counts as down (`min-replicas-max-lag`).
_MAX_LAG = 10
# X509_V_FLAG_NO_CHECK_TIME of OpenSSL (x509_vfy.h), which Python has no name for.
_NO_CHECK_TIME = 0x200000
# X509_V_ERR_CERT_HAS_EXPIRED of OpenSSL.
_HAS_EXPIRED = 10
_MIB = 1024 * 1024
# A store may shrink to this multiple of its data.
_HEADROOM = 1.1


class NotReadyError(Exception):
    """The server responds but has not reached the wanted state yet."""


class WrongServerError(Exception):
    """A permanent failure: an unexpected server is on the port, or the server rejects the password."""


class TooSmallError(Exception):
    """The server's data does not fit the size that the server would get."""


def pairs(values: list[str]) -> dict[str, str]:
    """Convert a flat list of names and values to a dict."""
    return dict(zip(values[::2], values[1::2], strict=True))


def fields(text: str) -> dict[str, str]:
    """Parse the reply to the INFO command into a dict."""
    return dict(line.partition(":")[::2] for line in text.splitlines() if ":" in line)


@dataclass
class Server:
    """The address and credentials of a server or Sentinel."""

    address: str
    port: int
    password: str
    tls: ssl.SSLContext | None

    def execute(self, *commands: tuple[str, ...]) -> list[Any]:
        """Connect, authenticate, send the commands and return their replies.

        Raises:
            WrongServerError: The password was rejected.
            ReplyError, OSError: A command or the connection failed.
        """
        with socket.create_connection((self.address, self.port), timeout=_REPLY_TIMEOUT) as plain:
            connection = self.tls.wrap_socket(plain, server_hostname=self.address) if self.tls else plain
            with connection, connection.makefile("rb") as stream:
                connection.sendall(command("AUTH", "operator", self.password))
                try:
                    reply(stream)
                except ReplyError as error:
                    raise WrongServerError(
                        f"cannot log in to the server: it rejected the operator's password ({error})"
                    ) from None
                replies = []
                for arguments in commands:
                    connection.sendall(command(*arguments))
                    replies.append(reply(stream))
                return replies


class Cluster:
    """Manages this host's Valkey server and Sentinel, with one method per value of the `state` option."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.options = options
        self.address: str = options["address"]
        self.name: str = options["master_name"]
        self.directory = Path(options["directory"])
        self.server_conf = self.directory / "valkey.conf"
        self.sentinel_conf = self.directory / "sentinel" / "sentinel.conf"
        self.others = sorted(set(options["addresses"]) - {self.address})
        self.tls = ssl.create_default_context(cadata=options["ca"]) if options["ca"] else None
        self.server = self._server(self.address, options["port"])
        # Accepts an expired certificate, so that the server can still be made to load the new one.
        self.expired_server = replace(self.server, tls=self._context_ignoring_expiry())
        self.sentinel = self._server(self.address, options["sentinel_port"])
        self.updated: list[str] = []

    def _server(self, address: str, port: int) -> Server:
        return Server(address, port, self.options["password"], self.tls)

    def _context_ignoring_expiry(self) -> ssl.SSLContext | None:
        """Return a TLS context that verifies everything except the certificate's validity period."""
        if not self.options["ca"]:
            return None
        context = ssl.create_default_context(cadata=self.options["ca"])
        context.verify_flags |= _NO_CHECK_TIME
        return context

    def query(self) -> dict[str, Any]:
        """Handle `state=query`: return the master that the Sentinels report, and this host's Valkey files."""
        existing = [str(path) for path in (self.server_conf, self.sentinel_conf) if path.exists()]
        epoch, master = max(self._reported_masters(), default=(-1, ""))
        if master == self.address and str(self.server_conf) not in existing:
            # This host was the master and has been replaced by an empty one. Starting it as master would make
            # the replicas discard their data, so wait for the Sentinels to fail over.
            raise NotReadyError(f"the Sentinels still list {master} as the master, but it has no data")
        return {
            "master": master,
            "epoch": epoch,
            "data": (self.directory / "appendonlydir").exists(),
            "files": existing,
        }

    def _reported_masters(self) -> list[tuple[int, str]]:
        """Return (epoch, master) from each running Sentinel or, if none responds, from sentinel.conf."""
        found = []
        for address in [self.address, *self.others]:
            sentinel = self._server(address, self.options["sentinel_port"])
            try:
                [response] = sentinel.execute(("SENTINEL", "MASTER", self.name))
                state = pairs(response)
                if "failover-state" in state:  # its leader reports the old master, even with the new epoch
                    [(state["ip"], _)] = sentinel.execute(("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.name))
            except (ReplyError, WrongServerError, OSError):
                continue
            found.append((int(state["config-epoch"]), state["ip"]))
        return found or self._saved_master()

    def _saved_master(self) -> list[tuple[int, str]]:
        try:
            text = self.sentinel_conf.read_text()
        except OSError:
            return []
        master = re.search(rf"^sentinel monitor {re.escape(self.name)} (\S+) ", text, re.MULTILINE)
        epoch = re.search(rf"^sentinel config-epoch {re.escape(self.name)} (\d+)", text, re.MULTILINE)
        return [(int(epoch[1]) if epoch else 0, master[1])] if master else []

    def ready(self) -> dict[str, Any]:
        """Check that the server is ready, and update its ACL users and TLS certificate.

        Return the server's version and the master's address. Raise WrongServerError if a different server
        listens on the port. Raise NotReadyError, ReplyError or OSError if the server is not ready yet.
        """
        [text] = self.expired_server.execute(("INFO",))
        info = fields(text)
        configured = info.get("config_file", "")
        if os.path.realpath(configured) != os.path.realpath(self.server_conf):
            raise WrongServerError(
                f"wrong server: it was started with a different configuration file: {configured or 'none'}"
            )
        if self.tls:
            self._reload_certificate()
        if info.get("loading") == "1":
            raise NotReadyError("the server is still loading its data")
        size = self._deployed_size()
        if size and size * _MIB != int(info["maxmemory"]):
            require_room(info, size)
            self._apply("size", self.server, "CONFIG", "SET", "maxmemory", f"{size}mb")
        self._update_users(self.server, self.directory / "users.acl")
        master = self.address
        if self.options["sentinel_port"]:
            self._update_users(self.sentinel, self.directory / "sentinel" / "users.acl")
            master = self._joined(info)
        elif info["role"] != "master":
            raise WrongServerError(
                f"the server is a replica of {info.get('master_host')}, a host that has left the cluster."
                " Run `valkey-cli REPLICAOF NO ONE` to make this server the master"
            )
        return {
            "version": info.get("valkey_version") or info.get("redis_version", ""),
            "master": master,
        }

    def fits(self) -> dict[str, Any]:
        """Handle `state=fits`. A server that does not answer passes, because a restart may repair it."""
        size = self._deployed_size()
        info = self._info()
        if size and info:
            require_room(info, size)
        return {}

    def _deployed_size(self) -> int:
        """Return the MiB with which the server starts, or 0 if it has not been deployed."""
        file = self.directory / "memory.conf"
        if not file.exists():
            return 0
        size = re.search(r"^maxmemory (\d+)mb$", file.read_text(), re.MULTILINE)
        return int(size[1]) if size else 0

    def _info(self) -> dict[str, str]:
        try:
            return fields(self.expired_server.execute(("INFO",))[0])
        except (ReplyError, WrongServerError, OSError):
            return {}

    def loaded_bytes(self) -> int:
        """Return how much the server has read of the data that it is receiving or loading, or else 0."""
        info = self._info()
        return int(info.get("master_sync_read_bytes", 0)) + int(info.get("loading_loaded_bytes", 0))

    def _joined(self, info: dict[str, str]) -> str:
        """Return the master's address. Raise NotReadyError until replication and Sentinel are ready."""
        state, replicas, sentinels = self.sentinel.execute(
            ("SENTINEL", "MASTER", self.name),
            ("SENTINEL", "REPLICAS", self.name),
            ("SENTINEL", "SENTINELS", self.name),
        )
        state = pairs(state)
        master = self.address if info["role"] == "master" else info["master_host"]
        if "failover_in_progress" in state["flags"]:
            raise NotReadyError("a failover is in progress")
        if state["ip"] != master:
            raise NotReadyError(f"the server's master is {master}, and Sentinel's is {state['ip']}")
        if info["role"] != "master" and info["master_link_status"] != "up":
            raise NotReadyError(f"the server has not synchronized with its master {master} yet")
        if info.get("slave_priority") == "0":  # the watchdog raises it
            raise NotReadyError("the server has not saved its master's data yet, so it cannot be promoted")
        known = self._known("a Sentinel", sentinels, self.others)
        known |= self._known("a replica", replicas, set(self.options["addresses"]) - {master})
        if known - set(self.options["addresses"]):
            # Removed hosts would count towards majorities. Current hosts are rediscovered within seconds.
            self._apply(f"forgot {known}", self.sentinel, "SENTINEL", "RESET", self.name)
            raise NotReadyError("the local Sentinel was just reset to forget removed hosts")
        quorum = str(len(self.options["addresses"]) // 2 + 1)
        if state["quorum"] != quorum:
            self._apply("quorum", self.sentinel, "SENTINEL", "SET", self.name, "quorum", quorum)
        return master

    def _known(self, what: str, replies: Iterable[list[str]], wanted: Iterable[str]) -> set[str]:
        """Return the addresses in Sentinel's `replies`. Raise NotReadyError if a `wanted` one is down."""
        states = [pairs(response) for response in replies]
        for address in wanted:
            flags = {flag for state in states if state["ip"] == address for flag in state["flags"].split(",")}
            if not flags:
                raise NotReadyError(f"the local Sentinel does not know {what} at {address} yet")
            if flags & {"s_down", "o_down", "disconnected"}:
                raise NotReadyError(f"the local Sentinel cannot reach {what} at {address}")
        return {state["ip"] for state in states}

    def _apply(self, what: str, server: Server, *words: str) -> None:
        server.execute(words)
        if what not in self.updated:
            self.updated.append(what)

    def _update_users(self, server: Server, file: Path) -> None:
        """Apply an ACL file to the running process without closing client connections."""
        wanted = [line.split()[1:] for line in file.read_text().splitlines() if line.startswith("user ")]
        [before] = server.execute(("ACL", "LIST"))
        names = {line.split()[1] for line in before} - {name for name, *_ in wanted}
        commands = [("ACL", "SETUSER", name, "reset", *join_selectors(rules)) for name, *rules in wanted]
        commands += [("ACL", "DELUSER", name) for name in sorted(names)]
        *_, after = server.execute(*commands, ("ACL", "LIST"))
        if after != before:
            self.updated.append(f"users at port {server.port}")

    def _reload_certificate(self) -> None:
        """Reload the server's certificate if the files have changed since the last reload."""
        names = {"tls-cert-file": "cert.pem", "tls-key-file": "key.pem", "tls-ca-cert-file": "ca.pem"}
        paths = {option: self.directory / "tls" / name for option, name in names.items()}
        present = hashlib.sha256(b"".join(path.read_bytes() for path in paths.values())).hexdigest()
        record = self.directory / "tls" / "loaded"
        if record.exists() and record.read_text() == present:
            return
        first = not record.exists()
        words = [word for option, path in paths.items() for word in (option, str(path))]
        self.expired_server.execute(("CONFIG", "SET", *words))
        record.write_text(present)
        if not first:
            self.updated.append("certificate")

    def renewed(self) -> dict[str, Any]:
        """Reload the server's TLS certificate, and report whether the Sentinel's certificate has expired.

        A Sentinel with an expired certificate is already unusable, so the caller may restart it at once.
        """
        self.expired_server.execute(("PING",))
        self._reload_certificate()
        try:
            self.sentinel.execute(("PING",))
        except ssl.SSLCertVerificationError as error:
            return {"expired": error.verify_code == _HAS_EXPIRED}
        except (WrongServerError, OSError):
            pass
        return {"expired": False}

    def replica(self) -> dict[str, Any]:
        """Make this host's server a replica, by a failover if it is the master. Return the master's address.

        Writes are paused until the replicas have caught up, so that no acknowledged write is lost. Sentinel
        alone would not wait for the replicas.

        Raises:
            NotReadyError, ReplyError: The failover has not finished or cannot start yet. Call again.
        """
        if self._master() == self.address:
            if "master" not in self.updated:  # do not pause writes for a replica that cannot catch up
                self._require_replicas(caught_up=False)
                self._require_candidate()
            self.server.execute(("CLIENT", "PAUSE", _WRITE_PAUSE_MS, "WRITE"))
            self._require_replicas(caught_up=True)
            try:
                self._apply("master", self.sentinel, "SENTINEL", "FAILOVER", self.name)
            except ReplyError as error:
                if not str(error).startswith("INPROG"):
                    raise
            raise NotReadyError("the failover has not finished: this server is still the master")
        master = self._master()
        [role] = self._server(master, self.options["port"]).execute(("ROLE",))
        if role[0] != "master":
            raise NotReadyError(f"{master} is not the master yet")
        [own] = self.server.execute(("ROLE",))
        if own[0] == "master":
            # Sentinel would do this after ten seconds. Closing connections makes clients find the new master.
            self.server.execute(
                ("REPLICAOF", master, str(self.options["port"])),
                ("CONFIG", "REWRITE"),
                ("CLIENT", "UNPAUSE"),
                ("CLIENT", "KILL", "TYPE", "pubsub"),
                ("CLIENT", "KILL", "TYPE", "normal"),
            )
            raise NotReadyError("the server has just become a replica and is not synchronized yet")
        if own[3] != "connected":
            raise NotReadyError(f"the server has not synchronized with its master {master} yet")
        return {"master": master}

    def _require_replicas(self, *, caught_up: bool) -> None:
        """Raise NotReadyError unless every other server replicates this one: Sentinel may promote any.

        With `caught_up`, each must also have the latest write.
        """
        info = fields(self.server.execute(("INFO", "replication"))[0])
        # A replica that has received the data, but has not loaded it, is online with offset 0.
        least = int(info["master_repl_offset"]) if caught_up else 1
        in_sync = dict.fromkeys(self.others, False)
        for name, value in info.items():
            if re.fullmatch(r"slave\d+", name):
                replica = pairs(re.split("[,=]", value))
                in_sync[replica["ip"]] = int(replica["offset"]) >= least and int(replica["lag"]) < _MAX_LAG
        if behind := [address for address, is_in_sync in in_sync.items() if not is_in_sync]:
            raise NotReadyError(
                f"the master cannot move while a replica is not in sync: {', '.join(behind)}."
                " Check the log of that replica"
            )

    def _require_candidate(self) -> None:
        """Raise NotReadyError until Sentinel may promote a replica. It reads their priorities every 10 s."""
        [replicas] = self.sentinel.execute(("SENTINEL", "REPLICAS", self.name))
        if all(pairs(replica).get("slave-priority") == "0" for replica in replicas):
            raise NotReadyError("the local Sentinel knows no replica that it may promote yet")

    def _master(self) -> str:
        [(master, _)] = self.sentinel.execute(("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.name))
        return str(master)


def require_room(info: dict[str, str], size: int) -> None:
    """Raise TooSmallError if `size` MiB are less than the limit in `info`, and too few for the data."""
    used = int(info["used_memory"])
    limit = int(info["maxmemory"]) or math.inf
    needed = math.ceil(used * _HEADROOM / _MIB)
    if size * _MIB < limit and size < needed:
        raise TooSmallError(
            f"holds {used // _MIB}M, so its configured size of {size}M would leave no room for new results."
            f" Set `result_memory` to at least {needed}M in the inventory, and deploy it"
        )


def join_selectors(rules: list[str]) -> list[str]:
    """Join the words of each parenthesized ACL selector into a single argument."""
    found: list[str] = []
    for rule in rules:
        if found and found[-1].startswith("(") and not found[-1].endswith(")"):
            found[-1] += f" {rule}"
        else:
            found.append(rule)
    return found


def recent_log(module: AnsibleModule, name: str) -> list[str]:
    """Return the last log lines of the service `name`, from its log file or from the journal."""
    path = Path(module.params["log_directory"], f"{name}.log")
    if path.exists():
        lines: list[str] = last_lines(path)
        return lines
    if not module.get_bin_path("journalctl"):  # running it would fail the module, and hide the real error
        return []
    _, output, _ = module.run_command(
        ["journalctl", "--unit", f"clusterkit-{name}", "--lines=30", "--output=cat"]
    )
    return str(output).splitlines()


def retry(
    timeout: float, attempt: Callable[[], dict[str, Any]], progress: Callable[[], int]
) -> dict[str, Any]:
    """Retry `attempt` until it succeeds; return its result. After `timeout` s, raise the last error.

    The timeout starts again if `progress` has grown, because a large store takes minutes to load.
    """
    reached = 0
    deadline = time.monotonic() + timeout
    while True:
        try:
            return attempt()
        except (NotReadyError, ReplyError, OSError, KeyError) as error:
            # Retrying does not fix an invalid certificate.
            if isinstance(error, ssl.SSLCertVerificationError):
                raise
            if time.monotonic() > deadline:
                previous = reached
                reached = progress()
                if reached <= previous:
                    raise
                deadline = time.monotonic() + timeout
        time.sleep(_POLL)


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "state": {
                "type": "str",
                "choices": ["query", "ready", "fits", "renewed", "replica"],
                "default": "ready",
            },
            "address": {"type": "str", "required": True},
            "port": {"type": "int", "required": True},
            "sentinel_port": {"type": "int", "default": 0},
            "addresses": {"type": "list", "elements": "str", "required": True},
            "master_name": {"type": "str", "default": "results"},
            "password": {"type": "str", "required": True, "no_log": True},
            "ca": {"type": "str", "default": ""},
            "directory": {"type": "path", "required": True},
            "log_directory": {"type": "path", "required": True},
            "timeout": {"type": "int", "default": 60},
        },
        supports_check_mode=True,
    )
    options = module.params
    where = f"the result store at {options['address']}:{options['port']}"
    cluster = Cluster(options)
    try:
        result = retry(options["timeout"], getattr(cluster, options["state"]), cluster.loaded_bytes)
    except TooSmallError as error:
        module.fail_json(msg=f"{where} {error}")
    except (WrongServerError, ssl.SSLCertVerificationError) as error:
        module.fail_json(msg=f"{where} is not the expected server: {error}")
    except (NotReadyError, ReplyError, OSError, KeyError) as error:
        lines = recent_log(module, "valkey") + (
            recent_log(module, "valkey-sentinel") if options["sentinel_port"] else []
        )
        message = f"{where} is not ready after {options['timeout']} s: {error}"
        if any("append only file" in line for line in lines):
            message += ". If a file is damaged, the status names it, with the remedy"
        module.fail_json(msg=with_lines(message, "the result store's logs", lines))
    module.exit_json(
        changed=bool(cluster.updated),
        updated=cluster.updated,
        address=options["address"],
        **{"master": "", "epoch": -1, "data": False, "files": [], "version": "", "expired": False, **result},
    )


if __name__ == "__main__":
    main()
