"""Tests for the `distribution_packages` module, with fake apt and dpkg commands."""

from __future__ import annotations

import gzip
import importlib
import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.component

distribution_packages = importlib.import_module("distribution_packages")

Call = Callable[..., dict[str, Any]]

#: A fake apt-get, apt-cache, dpkg and systemctl. It records its calls; marker files control its behaviour.
_TOOL = """#!/bin/sh
cd {here}
tool=${{0##*/}}
echo "$tool $*" >> calls
case "$tool $1" in
    "apt-cache show") grep -qx "$2" known ;;
    "apt-cache policy") echo "  Candidate: $(cat candidate)" ;;
    "apt-cache madison") sed "s/.*/$2 | & | file:bundle Packages/" candidate ;;
    "dpkg --compare-versions") [ "$(printf '%s\n%s\n' "$4" "$2" | sort -V | tail -n 1)" = "$2" ] ;;
    "dpkg-query --show") [ -z "$3" ] && printf 'installed\tlibmagic1t64\tlibmagic1 (= 5)\nunpacked\tgone\t\n'
        [ -e "installed-$3" ] && echo "installed $(cat "installed-$3")" ;;
    "apt-get update")
        if [ -e no-network ]; then echo "E: Failed to fetch it"; exit 100; fi
        cp registry known ;;
    "apt-get install")
        if [ -x policy-rc.d ]; then ./policy-rc.d; echo "policy $?" >> calls; fi
        if [ -e locked ]; then rm locked; echo "E: Could not get lock /lock"; exit 100; fi
        if [ -e interrupted ]; then echo "E: run 'dpkg --configure -a'"; exit 100; fi
        case "$*" in *--simulate*)
            echo "Inst erlang-base [1:25] (1:27 Debian:13/stable [amd64]) []"
            echo "Inst rabbitmq-server [3.13.7-1] ($(cat candidate) Debian:13/stable [all])"
            exit ;;
        esac
        echo "APT_CONFIG=$APT_CONFIG" >> calls
        touch bin/rabbitmq-server bin/redis-server units/rabbitmq-server.service units/epmd.socket ;;
    "dpkg --configure") rm interrupted ;;
    "dpkg --print-architecture") echo amd64 ;;
esac
"""


class Host:
    """A fake host in a directory, whose package tools only record their calls."""

    def __init__(self, here: Path, call: Call) -> None:
        self.here = here
        self.call = call

    def install(self, **more: Any) -> dict[str, Any]:
        programs = self.here / "bin"
        packages = [
            {"names": ["rabbitmq-server"], "provides": [str(programs / "rabbitmq-server")]},
            {
                "names": ["valkey-server", "redis-server"],
                "provides": [str(programs / name) for name in ("valkey-server", "redis-server")],
            },
        ]
        services = ["rabbitmq-server.service", "epmd.socket", "nginx.service"]
        return self.call("distribution_packages", packages=packages, services=services, **more)

    def replace(self, state: str, **more: Any) -> dict[str, Any]:
        return self.call("distribution_packages", state=state, upgrade="rabbitmq-server", **more)

    def runs(self, installed: str, candidate: str) -> None:
        (self.here / "installed-rabbitmq-server").write_text(installed)
        (self.here / "installed-erlang-base").write_text("1:25")
        (self.here / "candidate").write_text(candidate)

    def has(self, *names: str) -> None:
        for name in names:
            (self.here / name).parent.mkdir(exist_ok=True)
            (self.here / name).touch()

    def has_lists_of(self, *packages: str) -> None:
        self.has("lists/registry_Packages")
        (self.here / "known").write_text("".join(f"{name}\n" for name in packages))

    @property
    def calls(self) -> list[str]:
        path = self.here / "calls"
        return path.read_text().splitlines() if path.exists() else []

    def called(self, command: str) -> int:
        return sum(call.startswith(command) for call in self.calls)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: Call) -> Host:
    tools = tmp_path / "tools"
    for folder in (tools, tmp_path / "bin", tmp_path / "units", tmp_path / "lists"):
        folder.mkdir()
    for name in ("apt-get", "apt-cache", "dpkg", "dpkg-query", "systemctl", "update-rc.d", "sync"):
        (tools / name).write_text(_TOOL.format(here=tmp_path))
        (tools / name).chmod(0o755)
    (tmp_path / "registry").write_text("rabbitmq-server\nredis-server\n")
    monkeypatch.setenv("PATH", str(tools), prepend=":")
    monkeypatch.setattr(distribution_packages, "_LISTS", tmp_path / "lists")
    monkeypatch.setattr(distribution_packages, "_UNITS", [tmp_path / "units"])
    monkeypatch.setattr(distribution_packages, "_INIT_SCRIPTS", tmp_path / "init.d")
    monkeypatch.setattr(distribution_packages, "_POLICY", tmp_path / "policy-rc.d")
    monkeypatch.setattr(distribution_packages, "_POLICY_BEFORE", tmp_path / "policy-rc.d.before")
    monkeypatch.setattr(distribution_packages, "_POLL", 0)
    return Host(tmp_path, call)


def test_runs_no_command_when_nothing_is_missing(host: Host) -> None:
    host.has("bin/rabbitmq-server", "bin/valkey-server")
    result = host.install()
    assert not result["changed"]
    assert result["programs"]["valkey-server"] == str(host.here / "bin" / "valkey-server")
    assert host.calls == []


def test_installs_all_missing_packages_in_one_call(host: Host) -> None:
    result = host.install()
    assert result["installed"] == ["rabbitmq-server", "redis-server"]
    assert result["programs"]["valkey-server"] == str(host.here / "bin" / "redis-server")
    assert host.called("apt-get update") == 1
    assert host.called("apt-get install") == 1


def test_installs_only_missing_packages(host: Host) -> None:
    host.has("bin/redis-server")
    assert host.install()["installed"] == ["rabbitmq-server"]


def test_detects_package_without_paths_by_name_or_virtual_name(host: Host) -> None:
    packages = [{"names": ["libmagic1"]}, {"names": ["gone"]}]
    result = host.call("distribution_packages", packages=packages, check_mode=True)
    assert result["programs"] == {"libmagic1": "libmagic1t64", "gone": ""}


def test_unknown_package_fails_and_installs_nothing(host: Host) -> None:
    result = host.call("distribution_packages", packages=[{"names": ["redis-server"]}, {"names": ["libqp5"]}])
    assert "Unable to locate package libqp5. Correct the name, or add an apt source" in result["msg"]
    assert host.called("apt-get install") == 0


def test_check_mode_installs_nothing(host: Host) -> None:
    result = host.install(check_mode=True)
    assert result["changed"]
    assert result["missing"] == ["rabbitmq-server", "valkey-server"]
    assert host.calls == []


def test_skips_update_of_fresh_lists(host: Host) -> None:
    host.has_lists_of("rabbitmq-server", "redis-server")
    host.install()
    assert host.called("apt-get update") == 0


def test_updates_lists_that_lack_a_package(host: Host) -> None:
    host.has_lists_of("rabbitmq-server")
    host.install()
    assert host.called("apt-get update") == 1


def test_ignores_unreachable_source_that_is_not_needed(host: Host) -> None:
    host.has("no-network")
    (host.here / "known").write_text("rabbitmq-server\nredis-server\n")
    assert host.install()["changed"]


def test_suggests_bundle_on_offline_host(host: Host) -> None:
    host.has("no-network")
    result = host.install()
    assert result["failed"]
    assert "clusterkit bundle" in result["msg"]
    assert "Failed to fetch it" in result["stderr"]


def test_blocks_service_starts_and_restores_host_policy(host: Host) -> None:
    policy = host.here / "policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 7\n")
    policy.chmod(0o755)
    host.install()
    assert "policy 101" in host.calls
    assert subprocess.run([policy], check=False).returncode == 7


def test_leftover_policy_file_is_harmless(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    exited = subprocess.Popen(["true"])
    exited.wait()
    monkeypatch.setattr(distribution_packages.os, "getpid", lambda: exited.pid)
    with distribution_packages.block_service_starts():
        assert subprocess.run([host.here / "policy-rc.d"], check=False).returncode == 0
    assert not (host.here / "policy-rc.d").exists()


@pytest.mark.parametrize(
    ("leftovers", "own"),
    [
        (["_POLICY"], ""),
        (["_POLICY", "_POLICY_BEFORE"], ""),
        (["_POLICY"], "_POLICY_BEFORE"),
        (["_POLICY_BEFORE"], "_POLICY"),
    ],
)
def test_keeps_only_the_host_policy_after_killed_installs(host: Host, leftovers: list[str], own: str) -> None:
    policy = host.here / "policy-rc.d"
    with distribution_packages.block_service_starts():
        script = policy.read_text()
    for name in leftovers:
        getattr(distribution_packages, name).write_text(script)
    if own:
        getattr(distribution_packages, own).write_text("#!/bin/sh\nexit 101\n")
    host.install()
    assert not distribution_packages._POLICY_BEFORE.exists()
    assert policy.read_text() == "#!/bin/sh\nexit 101\n" if own else not policy.exists()


def test_disables_newly_installed_services(host: Host) -> None:
    host.has("units/nginx.service", "units/rabbitmq-server.service")
    host.install()
    # The other units existed before, so they are left alone.
    assert "systemctl --quiet disable epmd.socket" in host.calls


def test_names_a_lock_that_is_still_held_after_the_timeout(host: Host) -> None:
    host.has("locked")
    assert "another process still holds apt's lock" in host.install(lock_timeout=0)["msg"]


def test_waits_for_apt_lock(host: Host) -> None:
    host.has("locked")
    assert host.install()["changed"]
    assert host.called("apt-get install") == 2


def test_resumes_interrupted_dpkg_run(host: Host) -> None:
    host.has("interrupted")
    assert host.install()["changed"]
    assert host.called("dpkg --configure -a") == 1


@pytest.fixture
def bundle(host: Host, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = host.here / "bundle"
    folder.mkdir()
    (folder / "bundle.json").write_text(json.dumps({"release": "trixie", "architecture": "amd64"}))
    monkeypatch.setattr(distribution_packages, "release_name", lambda: "trixie")
    return folder


def test_a_bundle_is_the_only_source(host: Host, bundle: Path) -> None:
    host.install(bundle=str(bundle))
    assert f"APT_CONFIG={bundle}/apt.conf" in host.calls
    assert 'Dir::Etc::SourceParts "/dev/null";' in (bundle / "apt.conf").read_text()
    assert (bundle / "sources.list").read_text() == f"deb [trusted=yes] file:{bundle} ./\n"


def test_a_bundle_for_another_release_is_refused(
    host: Host, bundle: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(distribution_packages, "release_name", lambda: "bookworm")
    result = host.install(bundle=str(bundle))
    assert "for Debian trixie (amd64), and this host is bookworm (amd64)" in result["msg"]
    assert "clusterkit bundle --debian bookworm" in result["msg"]
    assert host.called("apt-get") == 0


@pytest.mark.parametrize(
    ("source", "file"),
    [
        ("", "clusterkit.list"),
        ("deb https://packages.example.org/debian trixie main", "clusterkit.list"),
        ("Types: deb\nURIs: https://packages.example.org/debian", "clusterkit.sources"),
    ],
)
def test_adds_operator_packages_to_host_sources(
    host: Host, bundle: Path, monkeypatch: pytest.MonkeyPatch, source: str, file: str
) -> None:
    host.has("sources/theirs.list")
    monkeypatch.setattr(distribution_packages, "_SOURCES_PARTS", host.here / "sources")
    (bundle / "bundle.json").write_text(json.dumps({"source": source}))
    host.install(bundle=str(bundle))
    parts = bundle / "sources.list.d"
    assert f'Dir::Etc::SourceParts "{parts}";' in (bundle / "apt.conf").read_text()
    assert sorted(path.name for path in parts.iterdir()) == [file, "theirs.list"]
    assert (parts / file).read_text() == f"{source or f'deb [trusted=yes] file:{bundle} ./'}\n"


def test_inspect_reports_upgrade_without_installing(host: Host) -> None:
    host.runs("3.13.7-1", "4.0.5-6")
    result = host.replace("inspected")
    assert (result["changed"], result["order"]) == (False, "newer")
    assert (result["version"], result["candidate"]) == ("3.13.7-1", "4.0.5-6")
    assert result["versions"] == {"rabbitmq-server": "3.13.7-1", "erlang-base": "1:25"}
    assert result["changes"] == {"rabbitmq-server": "4.0.5-6", "erlang-base": "1:27"}
    assert all("--simulate" in call for call in host.calls if call.startswith("apt-get install"))


@pytest.mark.parametrize(("candidate", "order"), [("4.0.5-6", "same"), ("3.9.0-1", "older")])
def test_inspect_skips_simulation_without_newer_version(host: Host, candidate: str, order: str) -> None:
    host.runs("4.0.5-6", candidate)
    assert host.replace("inspected")["order"] == order
    assert host.called("apt-get install") == 0


def test_inspect_reports_bundle_version_even_if_older(host: Host, bundle: Path) -> None:
    host.runs("4.0.5-6", "3.9.0-1")
    assert host.replace("inspected", bundle=str(bundle))["candidate"] == "3.9.0-1"


def test_selects_the_newest_version_of_the_wanted_series(host: Host, bundle: Path) -> None:
    (bundle / "bundle.json").write_text(json.dumps({"source": "", "series": {"rabbitmq-server": "4.2"}}))
    host.runs("4.0.5-6", "4.20.0-1\n4.3.8-1\n4.2.9-1\n4.2.5-1")
    assert host.replace("inspected", bundle=str(bundle))["candidate"] == "4.2.9-1"
    host.install(bundle=str(bundle))
    assert any(call.endswith(" rabbitmq-server=4.2.* redis-server") for call in host.calls)
    host.runs("4.0.5-6", "4.3.8-1")
    assert "rabbitmq-server 4.2. Check the address" in host.replace("inspected", bundle=str(bundle))["msg"]


def test_inspect_fails_when_lists_cannot_be_updated(host: Host) -> None:
    host.runs("4.0.5-6", "4.0.5-6")
    host.has("no-network")
    assert "clusterkit bundle" in host.replace("inspected")["msg"]


def test_upgrade_installs_exact_version_without_starting_it(host: Host) -> None:
    host.runs("3.13.7-1", "4.0.5-6")
    assert host.replace("upgraded", version="4.0.5-6")["changed"]
    installs = [call for call in host.calls if call.startswith("apt-get install")]
    assert [call.split()[-1] for call in installs] == ["rabbitmq-server=4.0.5-6"]
    assert "policy 101" in host.calls


def test_fetch_installs_nothing(host: Host) -> None:
    host.runs("3.13.7-1", "4.0.5-6")
    assert not host.replace("fetched", version="4.0.5-6")["changed"]
    installs = [call for call in host.calls if call.startswith("apt-get install")]
    assert len(installs) == 1
    assert installs[0].endswith("--download-only rabbitmq-server=4.0.5-6")


def test_upgrade_skips_installed_version(host: Host) -> None:
    host.runs("4.0.5-6", "4.0.5-6")
    assert not host.replace("upgraded", version="4.0.5-6")["changed"]
    assert host.called("apt-get") == 0


@pytest.mark.component
def test_reads_the_backported_fixes_from_the_changelog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    packages = importlib.import_module("ansible.module_utils.clusterkit_packages")
    monkeypatch.setattr(packages, "_DOCUMENTATION", tmp_path)
    assert packages.described("dpkg")["fixed"] == [], "a minimal image has no changelog"
    (tmp_path / "dpkg").mkdir()
    (tmp_path / "dpkg/changelog.Debian.gz").write_bytes(gzip.compress(b"  * Fix CVE-2000-0001 (Closes: #1)"))
    found = packages.described("dpkg")
    assert (found["installed"], found["fixed"], found["version"][0]) == (True, ["CVE-2000-0001"], "1")
    assert packages.described("no-such-package") is None
