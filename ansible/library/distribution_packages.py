#!/usr/bin/python
"""Ansible module: install or upgrade distribution packages without starting their services.

One non-interactive apt-get call installs the missing `packages`, and removes none. The `services` that it
installed are then disabled. Unlike `ansible.builtin.apt`, the module does not need `python3-apt`.

States:
    present: Install each of `packages` (the first available of its `names`), unless a path in `provides`
        exists. Returns `missing`, `installed`, and `programs`: first name -> the path that exists, or "".
        After an installation, `servers` has the versions of the new servers.
    inspected: Update the package lists and report what `upgraded` would change. Returns the installed
        `version`, the `candidate`, their `order` (newer, same, older), and `changes` and `versions`
        (package -> version).
    fetched: Download `version` of `upgrade` and its dependencies.
    upgraded: Install that version.

Options:
    upgrade: The package to inspect, fetch or upgrade.
    bundle: The directory of an offline bundle, used as the only apt source. A bundle with the operator's own
        packages, or that names a source, is added to the host's sources instead. Its `series` (package ->
        release series, such as 4.2) limits the versions. With `platforms` (release and processor -> sources),
        the host's entry is the source, and must be signed by `key` (its `url` and `fingerprint`).
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_files import replace
from ansible.module_utils.clusterkit_packages import PACKAGE, found, server_versions
from ansible.module_utils.common.sys_info import get_distribution_codename

DOCUMENTATION = """
module: distribution_packages
short_description: Install or upgrade apt packages without starting their services
description:
  - Installs the missing packages in one call of apt-get, from the host's sources or an offline bundle.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

_LISTS = Path("/var/lib/apt/lists")
_SOURCES_PARTS = Path("/etc/apt/sources.list.d")
_UNITS = [Path("/usr/lib/systemd/system"), Path("/lib/systemd/system")]
_INIT_SCRIPTS = Path("/etc/init.d")
_POLICY = Path("/usr/sbin/policy-rc.d")
_POLICY_BEFORE = Path("/usr/sbin/policy-rc.d.before-clusterkit")
#: Output of apt-get and dpkg when another process holds their lock.
_LOCKED = re.compile(r"Could not get lock|Unable to (acquire|lock)|(using it|locked) by another process")
_INTERRUPTED = "dpkg --configure -a"
#: Output of apt-get when a repository is unreachable or its package list is missing.
_NO_REPOSITORY = re.compile(
    r"Could not resolve|Temporary failure resolving|Could not connect|Connection (failed|timed out|refused)"
    r"|Network is unreachable|Failed to fetch|Unable to locate package|No installation candidate"
)
#: OpenPGP packet tags: a primary key, and its signatures, user IDs and subkeys.
_PRIMARY_KEY = 6
_KEY_PACKETS = {_PRIMARY_KEY, 2, 13, 14}
_POLL = 1.0
#: Number of output lines shown for a failed command.
_TAIL = 25

# Fail, rather than warn, if a list cannot be fetched. Retry only once, so that an offline host fails quickly.
_UPDATE = [
    *("apt-get", "update", "--quiet"),
    *("--option=APT::Update::Error-Mode=any", "--option=Acquire::Retries=1"),
]
_INSTALL = [
    *("apt-get", "install", "--quiet", "--assume-yes", "--no-install-recommends"),
    # Never remove the operator's packages to make ours installable.
    "--no-remove",
    "--option=Dpkg::Options::=--force-confdef",
    "--option=Dpkg::Options::=--force-confold",
]

#: A line of `apt-get --simulate`: Inst name [installed version] (new version and origin).
_WOULD_INSTALL = re.compile(r"^Inst (\S+)(?: \[[^]]*\])? \((\S+)", re.MULTILINE)
#: Reported with the package's version, because a RabbitMQ upgrade also depends on the Erlang version.
_RUNTIMES = ["erlang-base", "erlang-base-hipe"]


class PackagesError(Exception):
    """A package operation failed. `output` is the end of the failed command's output."""

    def __init__(self, message: str, output: str = "") -> None:
        super().__init__(message)
        self.output = output


class UnknownPackageError(PackagesError):
    """No apt source has a package with this name."""


class Apt:
    """Runs apt with the host's sources, or with a package `bundle`."""

    def __init__(self, bundle: str, lock_timeout: int) -> None:
        self.lists = Path(bundle, "lists") if bundle else _LISTS
        self.deadline = time.monotonic() + lock_timeout
        self.environment = {**os.environ, "LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"}
        # Ubuntu's needrestart would restart the host's services.
        self.environment["NEEDRESTART_SUSPEND"] = "1"
        self.series: dict[str, str] = bundle_metadata(bundle).get("series", {})
        if bundle:
            self.environment["APT_CONFIG"] = str(bundle_configuration(Path(bundle)))

    def run(self, command: list[str]) -> str:
        """Run a command and return its output. Wait for locks, and resume an interrupted dpkg run.

        Raises:
            PackagesError: The command failed.
        """
        resumed = False
        while True:
            done = self.run_once(command)
            output = done.stdout + done.stderr
            if done.returncode == 0:
                return done.stdout
            if _INTERRUPTED in output and not resumed:
                resumed = True
                self.run(["dpkg", "--configure", "-a"])
            elif _LOCKED.search(output) and time.monotonic() < self.deadline:
                time.sleep(_POLL)
            else:
                lines = output.strip().splitlines()[-_TAIL:]
                raise PackagesError(f"{' '.join(command[:2])} failed", "\n".join(lines))

    def run_once(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        """Run a command once, non-interactively."""
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            env=self.environment,
        )

    def update(self) -> None:
        """Update the package lists."""
        self.run(_UPDATE)

    def is_fresh(self, seconds: int) -> bool:
        """Return whether the package lists were updated in the last `seconds`."""
        lists = [path for path in self.lists.glob("*_Packages*") if path.is_file()]
        return bool(lists) and time.time() - self.lists.stat().st_mtime < seconds

    def installed(self, name: str) -> str:
        """Return the installed version of a package, or an empty string."""
        done = self.run_once(["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", name])
        status, _, version = done.stdout.strip().partition(" ")
        return version if status == "installed" else ""

    def candidate(self, name: str, *, bundle: bool) -> str:
        """Return the package version that apt would install. If `bundle` is true, the bundled version."""
        if bundle:
            # `apt-cache policy` would report the installed version if it is newer than the bundle's.
            lines = self.run(["apt-cache", "madison", name]).splitlines()
            versions = [line.split("|")[1].strip() for line in lines]
            prefix = f"{self.series[name]}." if name in self.series else ""
            return next((version for version in versions if version.startswith(prefix)), "")
        match = re.search(r"^\s*Candidate: (\S+)", self.run(["apt-cache", "policy", name]), re.MULTILINE)
        return match[1] if match and match[1] != "(none)" else ""

    def order(self, version: str, installed: str) -> str:
        """Return whether `version` is "newer" than, "older" than or the "same" as `installed`."""
        if version == installed:
            return "same"
        newer = self.run_once(["dpkg", "--compare-versions", version, "gt", installed]).returncode == 0
        return "newer" if newer else "older"

    def choose(self, names: list[str]) -> str | None:
        """Return the first of `names` that is in apt's package lists, or None."""
        return next(
            (name for name in names if self.run_once(["apt-cache", "show", name]).returncode == 0), None
        )


def bundle_metadata(bundle: str) -> dict[str, Any]:
    """Return the content of bundle.json in the directory `bundle`, or {} if there is no bundle."""
    return json.loads(Path(bundle, "bundle.json").read_text(encoding="utf-8")) if bundle else {}


def bundle_configuration(bundle: Path) -> Path:
    """Write the apt configuration for `bundle`, a directory of packages, and return the file's path.

    An offline bundle becomes apt's only source. If bundle.json has a `source` key (for a custom repository or
    user-supplied .deb files), the host's sources are used too.

    Raises:
        PackagesError: The bundle was built for another distribution release or architecture.
    """
    metadata = bundle_metadata(str(bundle))
    if "platforms" in metadata:
        return additional_configuration(bundle, signed_source(bundle, metadata["platforms"], metadata["key"]))
    if "source" in metadata:
        return additional_configuration(bundle, metadata["source"])
    here = {"release": release_name(), "architecture": architecture()}
    if any(metadata[key] != value for key, value in here.items()):
        raise PackagesError(
            f"the bundle is for Debian {metadata['release']} ({metadata['architecture']}), and this host is "
            f"{here['release'] or 'unknown'} ({here['architecture']}). "
            f"Build a matching bundle with: clusterkit bundle --debian {here['release'] or '...'}"
        )
    # The control machine has already verified the signatures.
    return exclusive_configuration(bundle, f"deb [trusted=yes] file:{bundle} ./\n")


def signed_source(bundle: Path, platforms: Mapping[str, list[str]], key: Mapping[str, str]) -> str:
    """Return this host's apt entries, which trust only `key`. Download the key into `bundle`, once.

    Raises:
        PackagesError: The host is not supported, the download failed, or it is not exactly the pinned key.
    """
    here = f"{release_name()} {os.uname().machine}"
    if here not in platforms:
        raise PackagesError(f"the repository does not support {here}, only {', '.join(platforms)}")
    keyring, download = bundle / f"{key['fingerprint']}.gpg", bundle / "key.asc"
    if not keyring.exists():
        download.unlink(missing_ok=True)
        # apt's own downloader, because the host may have a proxy for apt only.
        command = ["/usr/lib/apt/apt-helper", "download-file", key["url"], str(download)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise PackagesError(f"cannot download the signing key {key['url']}", done.stderr)
        packets, fingerprints = read_keys(download.read_text(encoding="ascii", errors="replace"))
        if fingerprints != [key["fingerprint"]]:
            actual = ", ".join(fingerprints) or "no valid key"
            raise PackagesError(f"{key['url']} must have only the key {key['fingerprint']}, but has {actual}")
        replace(keyring, packets, 0o644)
    return "\n".join(f"deb [arch={architecture()} signed-by={keyring}] {entry}" for entry in platforms[here])


def read_keys(armored: str) -> tuple[bytes, list[str]]:
    """Return the packets of an ASCII-armored key file, and the fingerprints of its primary keys.

    A file that is damaged, or has other packets than those of public keys, has no fingerprints. Hosts need
    not have gpg, so this follows RFC 9580: sections 4.2 (packet headers) and 5.5.4.2 (fingerprints).
    """
    blocks = re.findall(r"^-----BEGIN PGP .*?\n\s*\n(.*?)^[=-]", armored, re.MULTILINE | re.DOTALL)
    fingerprints = []
    try:
        packets = rest = b"".join(base64.b64decode(block) for block in blocks)
        while rest:
            tag, start, length = packet_header(rest)
            body, rest = rest[start : start + length], rest[start + length :]
            if tag not in _KEY_PACKETS or len(body) != length:
                return b"", []
            if tag == _PRIMARY_KEY:
                digest = hashlib.sha1(b"\x99" + length.to_bytes(2, "big") + body)  # noqa: S324
                fingerprints.append(digest.hexdigest().upper())
    except (ValueError, IndexError, OverflowError):
        return b"", []
    return packets, fingerprints


def packet_header(data: bytes) -> tuple[int, int, int]:
    """Return the tag of the first OpenPGP packet in `data`, and the offset and length of its body."""
    first, second = data[:2]
    if first >> 6 == 0b10:  # noqa: PLR2004 - the legacy format
        start = 1 + (1, 2, 4)[first & 3]
        return first >> 2 & 15, start, int.from_bytes(data[1:start], "big")
    if second < 192:  # noqa: PLR2004
        return first - 192, 2, second
    if second < 224:  # noqa: PLR2004
        return first - 192, 3, (second - 192 << 8) + data[2] + 192
    raise ValueError("a key has no packets of partial length, or of more than 8 kB")


def exclusive_configuration(directory: Path, sources_list: str) -> Path:
    """Write an apt configuration with only the given sources into `directory` and return its path."""
    sources, lists, configuration = directory / "sources.list", directory / "lists", directory / "apt.conf"
    (lists / "partial").mkdir(parents=True, exist_ok=True)
    sources.write_text(sources_list, encoding="utf-8")
    settings = {
        "Dir::Etc::SourceList": sources,
        "Dir::Etc::SourceParts": "/dev/null",
        "Dir::State::Lists": lists,
        "Dir::Cache::PkgCache": "",
        "Dir::Cache::SrcPkgCache": "",
        "Acquire::Languages": "none",
    }
    return write_configuration(configuration, settings)


def additional_configuration(bundle: Path, source: str) -> Path:
    """Write an apt configuration that adds one source to the host's sources, and return the file's path.

    The added source is the apt entry `source`. If `source` is empty, it is the package directory `bundle`.
    """
    parts = bundle / "sources.list.d"
    parts.mkdir(exist_ok=True)
    for path in _SOURCES_PARTS.glob("*"):
        shutil.copy(path, parts)
    if not source:
        write_index(bundle)
        # The packages came from the control machine.
        source = f"deb [trusted=yes] file:{bundle} ./"
    kind = "list" if source.startswith("deb ") else "sources"
    (parts / f"clusterkit.{kind}").write_text(f"{source.strip()}\n", encoding="utf-8")
    settings = {"Dir::Etc::SourceParts": parts, "Dir::Cache::PkgCache": "", "Dir::Cache::SrcPkgCache": ""}
    return write_configuration(bundle / "apt.conf", settings)


def write_index(folder: Path) -> None:
    """Write apt's Packages index for the .deb files in `folder`."""
    entries = []
    for package in sorted(folder.glob("*.deb")):
        command = ["dpkg-deb", "--field", str(package)]
        fields = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
        checksum = hashlib.sha256(package.read_bytes()).hexdigest()
        size = package.stat().st_size
        entries.append(f"{fields}\nFilename: ./{package.name}\nSize: {size}\nSHA256: {checksum}\n")
    (folder / "Packages").write_text("\n".join(entries), encoding="utf-8")


def write_configuration(path: Path, settings: Mapping[str, object]) -> Path:
    """Write an apt.conf file and return its path."""
    text = "".join(f'{name} "{value}";\n' for name, value in settings.items())
    path.write_text(text, encoding="utf-8")
    return path


def release_name() -> str:
    """Return the codename of the host's distribution release, such as trixie."""
    return get_distribution_codename() or ""


def architecture() -> str:
    """Return the architecture of the host's packages, such as amd64."""
    done = subprocess.run(["dpkg", "--print-architecture"], capture_output=True, text=True, check=True)
    return done.stdout.strip()


def install(apt: Apt, wanted: list[list[str]], cache_valid_time: int) -> list[str]:
    """Install one package from each list of alternative names in `wanted`. Return the installed names."""
    if apt.is_fresh(cache_valid_time):
        # The cached lists may still be stale or incomplete. If so, update them and retry.
        with contextlib.suppress(PackagesError):
            return install_from_lists(apt, wanted)
    try:
        apt.update()
    except PackagesError as update:
        # The broken source may not be one that is needed.
        try:
            return install_from_lists(apt, wanted)
        except PackagesError as error:
            raise PackagesError(str(error), f"{update.output}\n{error.output}") from error
    return install_from_lists(apt, wanted)


def install_from_lists(apt: Apt, wanted: list[list[str]]) -> list[str]:
    """Install the `wanted` packages using apt's current package lists, without `apt-get update`."""
    chosen = [apt.choose(names) for names in wanted]
    unknown = [names for names, name in zip(wanted, chosen, strict=True) if name is None]
    if unknown:
        raise UnknownPackageError(
            f"Unable to locate package {', '.join(' or '.join(names) for names in unknown)}"
        )
    names = [name for name in chosen if name]
    pinned = [f"{name}={apt.series[name]}.*" if name in apt.series else name for name in names]
    with block_service_starts():
        apt.run([*_INSTALL, *pinned])
    return names


def inspect(apt: Apt, name: str, bundle: str) -> dict[str, Any]:
    """Return the installed and candidate versions of a package, and what an upgrade would install."""
    apt.update()
    version, candidate = apt.installed(name), apt.candidate(name, bundle=bool(bundle))
    if not candidate:
        raise PackagesError(f"Unable to locate package {name} {apt.series.get(name, '')}".strip())
    order = apt.order(candidate, version)
    changes = {}
    if order == "newer":
        simulated = apt.run([*_INSTALL, "--simulate", f"{name}={candidate}"])
        changes = dict(_WOULD_INSTALL.findall(simulated))
    versions = {package: apt.installed(package) for package in (name, *_RUNTIMES)}
    return {
        "version": version,
        "candidate": candidate,
        "order": order,
        "changes": changes,
        "versions": {package: version for package, version in versions.items() if version},
    }


def upgrade(apt: Apt, name: str, version: str) -> bool:
    """Install `version` of a package unless the host has that version. Return whether the host changed."""
    if apt.installed(name) == version:
        return False
    with block_service_starts():
        apt.run([*_INSTALL, f"{name}={version}"])
    return True


@contextlib.contextmanager
def block_service_starts() -> Iterator[None]:
    """Prevent packages that are installed inside the `with` block from starting their services.

    A temporary policy-rc.d script denies the starts. The script has no effect once this process has died.
    """
    for path in (_POLICY_BEFORE, _POLICY):
        # A killed run leaves its script behind. Saved as the host's policy, it would execute itself forever.
        if path.exists() and f"|| exec {_POLICY_BEFORE} ".encode() in path.read_bytes():
            path.unlink()
    if _POLICY.exists() and not _POLICY_BEFORE.exists():
        _POLICY.rename(_POLICY_BEFORE)
    script = (
        f"#!/bin/sh\n[ ! -d /proc/{os.getpid()} ] || exit 101\n"
        f'[ ! -x {_POLICY_BEFORE} ] || exec {_POLICY_BEFORE} "$@"\n'
    )
    replace(_POLICY, script.encode(), 0o755)
    try:
        yield
    finally:
        if _POLICY_BEFORE.exists():
            _POLICY_BEFORE.rename(_POLICY)
        else:
            _POLICY.unlink(missing_ok=True)


def existing_services(services: list[str]) -> set[str]:
    """Return the `services` that have a unit file or an init script."""
    return {
        name
        for name in services
        if any((units / name).exists() for units in _UNITS)
        or (name.endswith(".service") and (_INIT_SCRIPTS / name.removesuffix(".service")).exists())
    }


def disable(apt: Apt, services: list[str]) -> None:
    """Prevent services from starting at boot."""
    if services and shutil.which("systemctl"):
        apt.run(["systemctl", "--quiet", "disable", *services])
        return
    for name in services:
        script = name.removesuffix(".service")
        if (_INIT_SCRIPTS / script).exists():
            apt.run(["update-rc.d", script, "disable"])


def flush_system(apt: Apt) -> None:
    """Write an installation to disk. dpkg flushes the files that it unpacks, but not what its scripts write.

    Those files are unknown, so whole file systems are flushed (syncfs(2)).
    """
    apt.run(["sync", "--file-system", "/etc", "/usr", "/var/lib"])


def failure_message(error: PackagesError, missing: list[str], bundle: str) -> str:
    """Return the error message for a failed installation, with advice if the cause is recognized."""
    text = f"cannot install {', '.join(missing)}: {error}"
    if "platforms" in bundle_metadata(bundle):
        return f"{text}. Check `rabbitmq_series` and the network, or set another `rabbitmq_packages`"
    if "source" in bundle_metadata(bundle):
        return f"{text}. Check the address and the signing key in `rabbitmq_packages`, and `rabbitmq_series`"
    if isinstance(error, UnknownPackageError) and not bundle:
        return f"{text}. Correct the name, or add an apt source that has the package"
    if _LOCKED.search(error.output):
        return (
            f"{text}, because another process still holds apt's lock (often unattended-upgrades)."
            " Wait for that process to finish; do not delete the lock file"
        )
    if _NO_REPOSITORY.search(f"{error}\n{error.output}"):
        text += (
            ". The bundle is incomplete: rebuild it with this version of the kit"
            " (clusterkit bundle --cluster ...)"
            if bundle
            else ". If the host is offline, run clusterkit bundle, then deploy with --bundle FILE"
        )
    return text


def run_package_upgrade(module: AnsibleModule) -> dict[str, Any]:
    """Inspect, download or install another version of one package. Return the module's result."""
    options = module.params
    name = options["upgrade"]
    apt = Apt(options["bundle"], options["lock_timeout"])
    if options["state"] == "inspected":
        return {"changed": False, **inspect(apt, name, options["bundle"])}
    if options["state"] == "fetched":
        if options["bundle"]:
            apt.update()
        apt.run([*_INSTALL, "--download-only", f"{name}={options['version']}"])
        return {"changed": False, "version": apt.installed(name)}
    before = existing_services(options["services"])
    changed = not module.check_mode and upgrade(apt, name, options["version"])
    disable(apt, sorted(existing_services(options["services"]) - before))
    if changed:
        flush_system(apt)
    return {"changed": changed, "version": apt.installed(name)}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "state": {
                "type": "str",
                "choices": ["present", "inspected", "fetched", "upgraded"],
                "default": "present",
            },
            "upgrade": {"type": "str", "default": ""},
            "version": {"type": "str", "default": ""},
            "packages": {"type": "list", "elements": "dict", "default": [], "options": PACKAGE},
            "services": {"type": "list", "elements": "str", "default": []},
            "bundle": {"type": "path", "default": ""},
            "cache_valid_time": {"type": "int", "default": 3600},
            "lock_timeout": {"type": "int", "default": 300},
        },
        supports_check_mode=True,
    )
    if module.params["state"] == "present":
        module.exit_json(**install_missing(module))
    try:
        module.exit_json(**run_package_upgrade(module))
    except PackagesError as error:
        msg = failure_message(error, [module.params["upgrade"]], module.params["bundle"])
        module.fail_json(msg=msg, stderr=error.output)


def install_missing(module: AnsibleModule) -> dict[str, Any]:
    """Install the missing packages and return the module's result."""
    options = module.params
    programs = found(options["packages"])
    missing = [name for name, path in programs.items() if not path]
    if not missing or module.check_mode:
        return {"changed": bool(missing), "programs": programs, "missing": missing, "installed": []}
    before = existing_services(options["services"])
    try:
        apt = Apt(options["bundle"], options["lock_timeout"])
        wanted = [item["names"] for item in options["packages"] if item["names"][0] in missing]
        installed = install(apt, wanted, options["cache_valid_time"])
        disable(apt, sorted(existing_services(options["services"]) - before))
        flush_system(apt)
    except PackagesError as error:
        module.fail_json(
            msg=failure_message(error, missing, options["bundle"]), stderr=error.output, missing=missing
        )
    programs = found(options["packages"])
    absent = [name for name, path in programs.items() if not path]
    if absent:
        module.fail_json(
            msg=f"installed {', '.join(absent)}, but the expected files are missing", missing=missing
        )
    return {
        "changed": True,
        "programs": programs,
        "missing": missing,
        "installed": installed,
        "servers": server_versions(missing),
    }


if __name__ == "__main__":
    main()
