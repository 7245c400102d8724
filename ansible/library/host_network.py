#!/usr/bin/python
"""Ansible module: manage a cluster's home, /etc/hosts entries and firewall rules.

`names` become a marked block in /etc/hosts. A systemd unit restores the block at boot if Docker or cloud-init
has rewritten the file. `openings` become an nftables table of the cluster's own, which is replaced
atomically, loaded at boot, and reloaded after nftables.service has flushed all tables. Established
connections survive a change. An empty list removes the block or the table.

A port in `openings` admits the host itself, its `sources` and, with `control`, the `operators`.

Returns `changed_paths`, and `loaded`: whether the rules were loaded because the kernel's differed.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import socket
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_durable import flush, make_directory
from ansible.module_utils.clusterkit_files import DIRECTORIES, FILES, FileSet, FileSetError, read, replace
from ansible.module_utils.clusterkit_firewall import (
    CONFIG_DIRECTORY,
    kernel_problem,
    rules_file,
    ruleset,
    table,
)

DOCUMENTATION = """
module: host_network
short_description: Manage a cluster's host names and firewall rules
description:
  - Writes a block in /etc/hosts and an nftables table, and restores both at boot.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Runs at boot, before the cluster's services and after cloud-init, which may rewrite /etc/hosts.
_NAMES_UNIT = """\
# Written by the role `host`; changes are lost at the next run.
[Unit]
Description=clusterkit names of {cluster} in {hosts}
After=cloud-init.service cloud-init-network.service
Before=network-online.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c {script}

[Install]
WantedBy=multi-user.target
"""
_FIREWALL_UNIT = """\
# Written by the role `host`; changes are lost at the next run.
[Unit]
Description=clusterkit firewall of {cluster}
DefaultDependencies=no
After=nftables.service
Wants=network-pre.target
Before=network-pre.target shutdown.target
Conflicts=shutdown.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart={nft} -f {rules}
ExecReload={nft} -f {rules}
ExecStop=-{nft} delete table inet {table}

[Install]
WantedBy=multi-user.target
"""
# The distribution's nftables.service starts by flushing every table, including the cluster's.
_AFTER_FLUSH = """\
# Written by the role `host`; changes are lost at the next run.
[Service]
ExecStartPost=-{nft} -f {rules}
ExecReload=-{nft} -f {rules}
"""


class HostNetworkError(Exception):
    """The host names or the firewall cannot be configured."""


class HostsFileError(Exception):
    """The cluster's block in /etc/hosts has invalid marker lines, or its names do not resolve."""


def begin_marker(cluster: str) -> str:
    """Return the comment line that starts the cluster's block in /etc/hosts."""
    return f"# BEGIN clusterkit {cluster}"


def end_marker(cluster: str) -> str:
    """Return the comment line that ends the cluster's block in /etc/hosts."""
    return f"# END clusterkit {cluster}"


def block(cluster: str, entries: Iterable[Mapping[str, str]]) -> str:
    """Return the cluster's block for /etc/hosts, or an empty string if there are no `entries`."""
    lines = [f"{entry['address']} {entry['name']}\n" for entry in entries]
    return "".join([f"{begin_marker(cluster)}\n", *lines, f"{end_marker(cluster)}\n"]) if lines else ""


def with_block(text: str, cluster: str, wanted: str) -> str:
    """Return the hosts file `text` with the cluster's block set to `wanted`. A new block is appended.

    Raises:
        HostsFileError: A marker line is missing, duplicated or out of order.
    """
    lines = text.splitlines(keepends=True)
    starts = [number for number, line in enumerate(lines) if line.strip() == begin_marker(cluster)]
    ends = [number for number, line in enumerate(lines) if line.strip() == end_marker(cluster)]
    if not starts and not ends:
        gap = "" if not text or text.endswith("\n") or not wanted else "\n"
        return text + gap + wanted
    if len(starts) != 1 or len(ends) != 1 or ends[0] < starts[0]:
        raise HostsFileError(
            f"expected the lines {begin_marker(cluster)!r} and {end_marker(cluster)!r} once each,"
            " in this order. Remove the damaged block"
        )
    return "".join(lines[: starts[0]]) + wanted + "".join(lines[ends[0] + 1 :])


def check_names(entries: Iterable[Mapping[str, str]]) -> None:
    """Raise HostsFileError unless each name resolves to its address on this host."""
    for entry in entries:
        try:
            found = {
                str(item[4][0]) for item in socket.getaddrinfo(entry["name"], None, type=socket.SOCK_STREAM)
            }
        except OSError as error:
            found = {str(error.strerror or error)}
        if entry["address"] not in found:
            raise HostsFileError(
                f"{entry['name']} should resolve to {entry['address']}, but got: {', '.join(sorted(found))}."
                " Put `files` first in the `hosts:` line of /etc/nsswitch.conf"
            )


class HostNetwork:
    """Writes a cluster's /etc/hosts entries, firewall rules and the related systemd units on a host."""

    def __init__(self, module: AnsibleModule) -> None:
        self._module = module
        self._options: dict[str, Any] = module.params
        self._cluster: str = module.params["cluster"]
        self._config = Path(module.params["config_directory"])
        self._units = Path(module.params["unit_directory"])
        self._files = FileSet(module, "root")
        self.changed_paths: list[str] = self._files.changed
        self.loaded = False

    def apply(self) -> None:
        """Write the directories and files, then update the hosts file and the firewall.

        Raises:
            HostNetworkError, HostsFileError: The firewall or the hosts file cannot be configured.
            FileSetError, OSError: A file cannot be written.
        """
        self._files.write_all(self._options["directories"], self._options["files"])
        nft = self._nft() if self._options["openings"] else ""
        self._names()
        if nft:
            self._firewall(nft)
        else:
            self._remove_unit(self._firewall_unit, self._firewall_files())

    def _names(self) -> None:
        hosts = Path(self._options["hosts_file"])
        wanted = block(self._cluster, self._options["names"])
        text = hosts.read_text(encoding="utf-8", errors="surrogateescape")
        try:
            new = with_block(text, self._cluster, wanted)
        except HostsFileError as error:
            raise HostsFileError(f"{hosts}: {error}") from None
        if new != text:
            self.changed_paths.append(str(hosts))
            if not self._module.check_mode:
                self._write_hosts(hosts, new)
        self._names_at_boot(hosts, wanted)
        if not self._module.check_mode:
            check_names(self._options["names"])

    def _write_hosts(self, hosts: Path, text: str) -> None:
        target = hosts.resolve()  # preserve a symlink
        handle, name = tempfile.mkstemp(dir=target.parent, prefix=".new-")
        try:
            with os.fdopen(handle, "w", encoding="utf-8", errors="surrogateescape") as file:
                file.write(text)
            flush(name)
            # Preserves mode and owner, and writes in place if the file cannot be replaced by a rename.
            self._module.atomic_move(name, str(target), unsafe_writes=True)
            flush(target, target.parent)
        finally:
            Path(name).unlink(missing_ok=True)

    def _names_at_boot(self, hosts: Path, wanted: str) -> None:
        saved = self._config / f"names-{self._cluster}"
        unit = f"clusterkit-names-{self._cluster}.service"
        if not wanted:
            self._remove_unit(unit, (saved,))
            return
        script = f"grep -qxF '{begin_marker(self._cluster)}' {hosts} || cat {saved} >> {hosts}"
        self._write(saved, wanted)
        text = _NAMES_UNIT.format(cluster=self._cluster, hosts=hosts, script=shlex.quote(script))
        if self._write(self._units / unit, text, 0o644) or not self._enabled(unit):
            self._systemctl("daemon-reload")
            self._systemctl("enable", unit)

    def _nft(self) -> str:
        """Return the path of nft. Raise HostNetworkError if nft or kernel support for it is missing."""
        nft: str | None = self._module.get_bin_path("nft")
        if not nft and self._module.check_mode:  # a real run has installed the package by now
            return "/usr/sbin/nft"
        problem = kernel_problem() if nft else "the package nftables is not installed"
        if problem or not nft:
            raise HostNetworkError(f"cannot set up the firewall: {problem}. Set `firewall: false` to skip it")
        return nft

    def _firewall(self, nft: str) -> None:
        unit = self._firewall_unit
        rules, record, flush = self._firewall_files()
        values = {"cluster": self._cluster, "nft": nft, "rules": rules, "table": table(self._cluster)}
        texts = {
            rules: ruleset(self._cluster, self._options["openings"], self._options["operators"]),
            self._units / unit: _FIREWALL_UNIT.format(**values),
            flush: _AFTER_FLUSH.format(**values),
        }
        self._write(rules, texts[rules], check=lambda new: self._check_rules(nft, new))
        self._write(self._units / unit, texts[self._units / unit], 0o644)
        self._write(flush, texts[flush], 0o644)
        wanted = "".join(texts.values())
        if not (self._enabled(unit) and Path(nft).exists()) or self._loaded_record(nft, wanted) != read(
            record
        ):
            self.loaded = True
            self._systemctl("daemon-reload")
            self._systemctl("enable", unit)
            self._systemctl("reload-or-restart", unit)
            if not self._module.check_mode:
                replace(record, self._loaded_record(nft, wanted))

    @property
    def _firewall_unit(self) -> str:
        return f"clusterkit-firewall-{self._cluster}.service"

    def _firewall_files(self) -> tuple[Path, Path, Path]:
        """Return the paths of three files: the rules, a record of the loaded rules, a systemd drop-in."""
        return (
            rules_file(self._cluster, str(self._config)),
            self._config / f"firewall-{self._cluster}.loaded",
            self._units / "nftables.service.d" / f"clusterkit-{self._cluster}.conf",
        )

    def _check_rules(self, nft: str, new: Path) -> None:
        code, _, err = self._module.run_command([nft, "-c", "-f", str(new)])
        if code:
            raise HostNetworkError(f"nft rejected the firewall rules: {err.strip()}")

    def _loaded_record(self, nft: str, wanted: str) -> bytes:
        """Return a hash of the `wanted` firewall files, followed by nft's listing of the loaded rules.

        Comparing the result with the one saved by the previous run detects a change to either part.
        """
        command = [nft, "--stateless", "list", "table", "inet", table(self._cluster)]
        code, out, _ = self._module.run_command(command)
        listed = "" if code else out
        return f"{hashlib.sha256(wanted.encode()).hexdigest()}\n{listed}".encode()

    def _write(self, path: Path, text: str, mode: int = 0o600, check: Any = None) -> bool:
        if read(path) == text.encode():
            return False
        self.changed_paths.append(str(path))
        if not self._module.check_mode:
            make_directory(path.parent, 0o755 if mode & 0o44 else 0o700)
            replace(path, text.encode(), mode, check)
        return True

    def _enabled(self, unit: str) -> bool:
        return (self._units / "multi-user.target.wants" / unit).is_symlink()

    def _remove_unit(self, unit: str, files: tuple[Path, ...]) -> None:
        paths = [path for path in (self._units / unit, *files) if path.exists()]
        if not paths:
            return
        self.changed_paths += [str(path) for path in paths]
        if self._module.check_mode:
            return
        if (self._units / unit).exists():
            self._systemctl("disable", "--now", unit)
        for path in paths:
            path.unlink()
        self._systemctl("daemon-reload")

    def _systemctl(self, *arguments: str) -> None:
        if self._module.check_mode:
            return
        code, out, err = self._module.run_command(["systemctl", *arguments])
        if code:
            raise HostNetworkError(f"systemctl {' '.join(arguments)} failed: {(err or out).strip()}")
        # The links of enabled units, and the removal of a unit.
        flush(*self._units.glob("multi-user.target.wants"), self._units)


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "cluster": {"type": "str", "required": True},
            "directories": DIRECTORIES,
            "files": FILES,
            "names": {
                "type": "list",
                "elements": "dict",
                "default": [],
                "options": {
                    "address": {"type": "str", "required": True},
                    "name": {"type": "str", "required": True},
                },
            },
            "openings": {
                "type": "list",
                "elements": "dict",
                "default": [],
                "options": {
                    "name": {"type": "str", "required": True},
                    "port": {"type": "int", "required": True},
                    "sources": {"type": "list", "elements": "str", "required": True},
                    "control": {"type": "bool", "default": False},
                },
            },
            "operators": {"type": "list", "elements": "str", "default": []},
            "hosts_file": {"type": "path", "default": "/etc/hosts"},
            "config_directory": {"type": "path", "default": CONFIG_DIRECTORY},
            "unit_directory": {"type": "path", "default": "/etc/systemd/system"},
        },
        supports_check_mode=True,
    )
    network = HostNetwork(module)
    try:
        network.apply()
    except (HostNetworkError, HostsFileError, FileSetError, OSError, ValueError) as error:
        module.fail_json(
            msg=f"network set-up for cluster {module.params['cluster']} failed: {error}",
            changed_paths=network.changed_paths,
        )
    module.exit_json(
        changed=bool(network.changed_paths) or network.loaded,
        changed_paths=network.changed_paths,
        loaded=network.loaded,
    )


if __name__ == "__main__":
    main()
