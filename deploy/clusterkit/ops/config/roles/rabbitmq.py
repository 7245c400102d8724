"""Data of the role `rabbitmq`: each broker node's files and services, and the arguments of its modules.

The role compares the nodes with each other, so it runs on all brokers or on none.
"""

import json
from dataclasses import dataclass
from functools import partial
from pathlib import PurePosixPath
from typing import Any, Final
lazy from collections.abc import Iterator

from clusterkit.ops.config import client_certificates, sizes, topology
from clusterkit.ops.config.roles import shapes
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.inventory.model import Cluster, server_settings
from clusterkit.ops.state.records.servers import SYSTEM_PATHS
from clusterkit.runtime.monitor import broker_phase
lazy from clusterkit.ops.config.roles.shapes import Directory, File, Service, ServiceSet
lazy from clusterkit.ops.state.credentials.pki import Pki
lazy from clusterkit.ops.state.credentials.secrets import Secrets

_COMMANDS: Final = ("rabbitmqctl", "rabbitmq-diagnostics", "rabbitmq-queues", "rabbitmq-upgrade")
_HEALER: Final = ("heal", "broker_phase", "capabilities", "durable", "quorum_members", "rabbitmq_api")
_USER: Final = "clusterkit-broker"
#: Seconds until an unresponsive node counts as down. Must be the same for all nodes and CLI tools.
_NET_TICKTIME: Final = 30
#: An eighth of RabbitMQ's process table saves 10 MiB. A connection takes about ten entries.
_LOCAL_FLAGS: Final = "+P 131072"

_render = partial(shapes.render, "rabbitmq")


def entries(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    secrets: Secrets,
    pki: Pki | None,
    server: str = SYSTEM_PATHS["rabbitmq-server"][0],
    erlang: str = "",
    *,
    disks: dict[str, int] | None = None,
) -> dict[str, dict[str, Any]]:
    """Return the role's data by broker host.

    ``server`` is RabbitMQ's start script, with the CLI tools beside it. The commands in /usr/sbin do not
    work, because they insist on the user root or rabbitmq. ``erlang`` is the directory of `erl` and `epmd`,
    unless they are in /usr/bin. ``disks`` has the MiB of each inspected host's disk.

    Raises:
        PreflightError: the Erlang cookie was edited, and is too short or has other than letters and digits.
    """
    shapes.check_secret("erlang_cookie", secrets.erlang_cookie)
    definitions = topology.definitions(cluster, secrets, disks)
    users = {key: definitions[key] for key in ("vhosts", "users", "permissions")}
    documents = {
        name: json.dumps(document, indent=4, sort_keys=True)
        for name, document in (("users.json", users), ("definitions.json", definitions))
    }
    members = _members(cluster)
    return {
        host: {
            **_Node(cluster, secrets, pki, server, erlang, host, members, disks or {}).entry(documents),
            "users": [user["name"] for user in definitions["users"]],
        }
        for host in members
    }


def _members(cluster: Cluster) -> dict[str, str]:
    """Return the Erlang node name of each broker host."""
    if cluster.service_backend == "compose":
        return {
            host: f"rabbit-{cluster.name}@{cluster.internal_name(host)}" for host in cluster.group("brokers")
        }
    return {member["name"]: member["node"] for member in topology.members(cluster)}


def _plugins(cluster: Cluster) -> list[str]:
    return list(dict.fromkeys(["rabbitmq_management", *sorted(cluster.rabbitmq_plugins)]))


def _own_settings(cluster: Cluster) -> list[str]:
    """Return the lines of `rabbitmq_settings`."""
    settings = dict(cluster.rabbitmq_settings)
    if "rabbitmq_prometheus" in cluster.rabbitmq_plugins:
        # The plugin would listen on all addresses, without a login and outside the firewall's rules.
        settings.setdefault("prometheus.tcp.ip", "127.0.0.1")
    return list(server_settings.lines(settings, " = "))


def _with_own_settings(text: str, cluster: Cluster) -> str:
    """Return rabbitmq.conf with `rabbitmq_settings`, and without the lines of ``text`` that they replace."""

    def subject(line: str) -> str:
        # RabbitMQ prefers an absolute limit to a relative one, whichever comes last.
        return line.partition(" = ")[0].removesuffix(".absolute").removesuffix(".relative")

    own = _own_settings(cluster)
    replaced = set(map(subject, own))
    kept = [line for line in text.splitlines(keepends=True) if subject(line) not in replaced]
    return shapes.with_settings("".join(kept), own)


@dataclass(frozen=True)
class _Node:
    cluster: Cluster
    secrets: Secrets
    pki: Pki | None
    server: str
    erlang: str
    host: str
    members: dict[str, str]
    disks: dict[str, int]

    @property
    def name(self) -> str:
        return self.members[self.host]

    @property
    def address(self) -> str:
        return shapes.listen_address(self.cluster, self.host)

    @property
    def directory(self) -> str:
        return f"{self.cluster.home}/rabbitmq"

    @property
    def url(self) -> str:
        return f"{'https' if self.pki else 'http'}://{self.address}:{self.cluster.ports.management}"

    def entry(self, documents: dict[str, str]) -> dict[str, Any]:
        """Return the node's entry. The first five keys hold the arguments of modules."""
        cluster, port = self.cluster, self.cluster.ports.amqp
        servers = Servers(cluster, self.secrets)
        operator = servers.api("operator")
        connection = {
            "url": self.url,
            "username": operator.user,
            "password": operator.password,
            "ca": self.pki.ca if self.pki else "",
            "log_file": f"{cluster.home}/log/rabbitmq.log",  # only under supervisord
        }
        member = {
            **connection,
            "node": self.name,
            "members": list(self.members.values()),
            "remedies": {
                "start": cluster.command("up"),
                "restart": cluster.command("broker restart --host {host}"),
                "repair": cluster.command("repair"),
                "remove": cluster.command("broker remove {host}"),
                "replace": f"{cluster.command('broker remove {host}')} && {cluster.command('up')}",
            },
        }
        return {
            # The nodes of a cluster are restarted one at a time, by tasks/restart.yml.
            "service_set": {**self._service_set(documents), "restart": len(self.members) == 1},
            "member": member,
            "node": {
                **member,
                "port": port,
                "directory": self.directory,
                "cookie": self.secrets.erlang_cookie,
            },
            "definitions": {
                **connection,
                "port": port,
                "definitions_file": f"{self.directory}/definitions.json",
                "owned_users": servers.owned_users,
            },
            "trial": {
                **shapes.trial(cluster, "rabbitmq", "rabbitmq.conf", _USER, _own_settings(cluster)),
                "plugins": _plugins(cluster),
                "programs": [self.server],
                "erlang": self.erlang or "/usr/bin",
            },
            "hosts": list(self.members),
            "program": self.server,
            "reload": self._reload(),
        }

    def _reload(self) -> str:
        """Return Erlang code that loads the settings that need no restart.

        Its result is whether the node had another consumer timeout.
        """
        timeout = topology.consumer_timeout_ms(self.cluster)
        # Distribution has its own PEM cache, which ssl:clear_pem_cache() does not clear (OTP 25 to 27).
        certificate = (
            "ssl:clear_pem_cache(),"
            " gen_server:call(ssl_pem_cache_dist, {unconditionally_clear_pem_cache, self()}), "
        )
        return (certificate if self.pki else "") + (
            "Before = application:get_env(rabbit, consumer_timeout),"
            f" application:set_env(rabbit, consumer_timeout, {timeout}), Before =/= {{ok, {timeout}}}."
        )

    def _service_set(self, documents: dict[str, str]) -> ServiceSet:
        cluster, directory = self.cluster, self.directory
        # A change to one of these restarts the node. The other files are applied without a restart.
        settings = {
            "rabbitmq.conf": _render(
                "rabbitmq.conf.j2",
                name=cluster.name,
                directory=directory,
                address=self.address,
                ports=cluster.ports,
                tls=bool(self.pki),
                client_certificates=cluster.client_certificates == "required",
                nodes=len(self.members),
                disk_reserve=sizes.broker_disk_reserve(cluster, self.disks.get(self.host, 0)),
                log_level="error" if cluster.log_level == "CRITICAL" else cluster.log_level.lower(),
            ),
            "advanced.config": _render("advanced.config.j2"),
            "enabled_plugins": f"[{','.join(_plugins(cluster))}].\n",
        }
        settings["rabbitmq.conf"] = _with_own_settings(settings["rabbitmq.conf"], cluster)
        if cluster.client_certificates == "required":
            settings["tls/client-ca.pem"] = client_certificates.authority(self.secrets)
        reads = [*settings, "conf.d/members.conf", "conf.d/consumer_timeout.conf"]
        reads += ["distribution.config"] if self.pki else []
        services = self._services(shapes.fingerprint(*settings.values(), self.secrets.erlang_cookie), reads)
        texts = {**settings, **documents}
        # Only hosts need the healer: one machine has no partitions, and its nodes boot together.
        if cluster.on_hosts:
            healer = {f"{name}.py": shapes.static_file("rabbitmq", f"{name}.py") for name in _HEALER}
            services.append(self._healer(healer))
            texts |= healer
        directories: list[Directory] = [{"path": f"{cluster.home}/bin", "owner": "root", "mode": "0755"}]
        directories += [{"path": directory + name} for name in ("", "/conf.d", "/data", "/log", "/tls")]
        files = [*shapes.files_in(directory, texts), *self._other_files()]
        return shapes.service_set(
            cluster, "rabbitmq", services, user=_USER, directories=directories, files=files
        )

    def _other_files(self) -> Iterator[File]:
        directory, timeout = self.directory, topology.consumer_timeout_ms(self.cluster)
        # Erlang accepts no mode that lets others read the cookie.
        yield {"path": f"{directory}/.erlang.cookie", "content": self.secrets.erlang_cookie, "mode": "0400"}
        # Read only by a node without data, so a new member does not restart the existing ones.
        members = _render("members.conf.j2", nodes=self.members.values())
        yield {"path": f"{directory}/conf.d/members.conf", "content": members}
        yield {
            "path": f"{directory}/conf.d/consumer_timeout.conf",
            "content": f"consumer_timeout = {timeout}\n",
        }
        # One script for all commands; it dispatches on its own name.
        tools = PurePosixPath(self.server).parent
        script = _render("command.sh.j2", directory=directory, environment=self._environment(), tools=tools)
        for name in _COMMANDS:
            yield {
                "path": f"{self.cluster.home}/bin/{name}",
                "content": script,
                "owner": "root",
                "mode": "0755",
            }
        if self.pki:
            yield from shapes.files_in(f"{directory}/tls", shapes.certificates(self.pki, self.host))
            distribution = _render("distribution.config.j2", directory=directory)
            yield {"path": f"{directory}/distribution.config", "content": distribution}

    def _environment(self) -> dict[str, str]:
        """Return the environment that the node and the CLI tools share."""
        directory, ports = self.directory, self.cluster.ports
        interface = self.address.replace(".", ",")
        environment = {
            "HOME": directory,  # Erlang reads its cookie from here
            "LANG": "C.UTF-8",
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_DIST_PORT": str(ports.distribution),
            "RABBITMQ_MNESIA_BASE": f"{directory}/data",
            "RABBITMQ_LOG_BASE": f"{directory}/log",  # upgrade logs, kept apart from the service logs
            "RABBITMQ_CONFIG_FILE": f"{directory}/rabbitmq.conf",
            "RABBITMQ_CONFIG_FILES": f"{directory}/conf.d",
            "RABBITMQ_ADVANCED_CONFIG_FILE": f"{directory}/advanced.config",
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{directory}/enabled_plugins",
            # Does not exist; setting it keeps RabbitMQ from reading the file in /etc/rabbitmq.
            "RABBITMQ_CONF_ENV_FILE": f"{directory}/rabbitmq-env.conf",
            "ERL_EPMD_PORT": str(ports.epmd),
            # For every Erlang VM: never start epmd implicitly, and use only the host's cluster address.
            "ERL_ZFLAGS": f"-start_epmd false -kernel inet_dist_use_interface {{{interface}}}"
            f" net_ticktime {_NET_TICKTIME}",
        }
        if self.erlang:  # RabbitMQ's scripts find erl and escript by PATH
            environment["PATH"] = (
                f"{self.erlang}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
            )
        if "." in self.name:
            environment["RABBITMQ_USE_LONGNAME"] = "true"
        if self.pki:
            # Not in ERL_ZFLAGS: peer discovery starts a second VM, which refuses to get these flags twice.
            flags = f"-proto_dist inet_tls -ssl_dist_optfile {directory}/distribution.config"
            environment |= {"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": flags, "RABBITMQ_CTL_ERL_ARGS": flags}
        elif self.cluster.service_backend == "supervisor":
            environment["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"] = _LOCAL_FLAGS
        return environment

    def _services(self, fingerprint: str, reads: list[str]) -> list[Service]:
        # epmd listens on all addresses by default. Given 0.0.0.0, it fails on loopback, which it always adds.
        address = "" if self.cluster.service_backend == "compose" else f"-address {self.address} "
        epmd: Service = {
            "name": "epmd",
            "command": f"{self.erlang or '/usr/bin'}/epmd {address}-port {self.cluster.ports.epmd}",
            "working_directory": self.directory,
            "priority": 100,  # starts before the node and stops after it
            "start_seconds": 0,
        }
        node: Service = {
            "name": "rabbitmq",
            "command": self.server,
            "environment": {
                **self._environment(),
                # Makes the start script exec the node, so that signals reach it and no process survives it.
                "RUNNING_UNDER_SYSTEMD": "true",
                "ERL_CRASH_DUMP": f"{self.directory}/log/rabbitmq-crash.dump",
                # An unlimited dump holds all memory as text, and the node is down until it is written.
                "ERL_CRASH_DUMP_BYTES": "100000000",
            },
            "working_directory": self.directory,
            "priority": 110,
            "after": ["epmd"],
            "start_seconds": 5,  # with an invalid configuration, the node exits after two or three seconds
            "stop_timeout": 60,
            "fingerprint": fingerprint,
            "reads": [f"{self.directory}/{name}" for name in reads],
        }
        return [epmd, node]

    def _healer(self, sources: dict[str, str]) -> Service:
        monitor = Servers(self.cluster, self.secrets).api("monitor")
        return {
            "name": "rabbitmq-heal",
            "command": f"/usr/bin/python3 -B {self.directory}/heal.py",
            "environment": {
                "NODE": self.name,
                "URL": self.url,
                "USER": monitor.user,
                "CA": f"{self.directory}/tls/ca.pem" if self.pki else "",
                "COMMAND": f"{self.cluster.home}/bin/rabbitmqctl",
                "REPLICATED": "yes" if len(self.members) > 1 else "",
            },
            "secret_environment": {"PASSWORD": monitor.password},
            "working_directory": self.directory,
            "unit_settings": [f"RuntimeDirectory={broker_phase.RUNTIME_DIRECTORY}"],
            "priority": 120,  # starts after the node and stops before it
            "after": ["rabbitmq"],
            "start_seconds": 0,
            "fingerprint": shapes.fingerprint(*sources.values(), monitor.password),
            "reads": [f"{self.directory}/{name}" for name in sources],
        }
