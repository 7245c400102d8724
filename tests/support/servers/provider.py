"""Simulates a managed RabbitMQ and a managed Valkey with plain processes on loopback, without the roles.

Each server has one address, at which HAProxy terminates TLS and closes idle connections. Each has its own CA,
and another tenant. As a script, this file prints the inventory keys of two apps, and runs until Ctrl-C:

    .venv/bin/python -m tests.support.servers.provider [NODES]
"""

from __future__ import annotations

import contextlib
import functools
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psutil
import pytest
import redis
import yaml

from clusterkit.ops.state.credentials import pki
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS, HttpApi
from tests.support.harness import WAIT_TIMEOUT, eventually, kill_all
from tests.support.servers import sharedbroker, testservers
from tests.support.servers.ports import free_ports

#: The defaults of Amazon MQ's smallest RabbitMQ 4.2 cluster, from its developer guide.
AMAZON: dict[str, object] = {
    "max_message_size": 524_288,
    "consumer_max_per_channel": 10,
    "consumer_timeout": 1_800_000,
    "cluster_queue_limit": 100,
    "cluster_exchange_limit": 100,
    "connection_max": 100,
    "default_queue_type": "quorum",
}
#: Seconds after which HAProxy closes a silent connection. A worker's heartbeats are 15 s apart.
IDLE = 20
#: The other tenant's database. Its virtual host is `/`, and its users have names that the kit also likes.
TENANT_DATABASE = 9
_TENANT_USERS = ("worker", "monitor", "operator", "tenant")


class _Site:
    """A folder with a CA, and the processes that run in it."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self.folder, self.ca_file = folder, folder / "ca.pem"
        #: Every password that the site has issued. None may appear in the kit's output or logs.
        self.passwords: list[str] = []
        self._processes: list[subprocess.Popen[bytes]] = []
        now = datetime.now(UTC)
        ca = pki._new_ca(now)
        # Not valid for 127.0.0.1, so that a test can see a client verify the name.
        server = pki._issue("localhost", pki.Identity(("localhost",)), ca, now)
        self.ca_file.write_text(ca.certificate)
        (folder / "server.pem").write_text(server.certificate + server.key)

    def new_password(self) -> str:
        self.passwords.append(secrets.token_hex(12))
        return self.passwords[-1]

    def logs(self) -> str:
        return "\n".join(f"--- {log.name}\n{log.read_text()[-2_000:]}" for log in self.folder.glob("*.log"))

    def close(self) -> None:
        kill_all(self.folder)
        for process in self._processes:
            process.wait()

    def _spawn(self, name: str, command: Sequence[object], **variables: str) -> subprocess.Popen[bytes]:
        own = {"PATH": testservers.programs().path, "CLUSTERKIT_HOME": str(self.folder)}  # for `kill_all`
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                list(map(str, command)),
                cwd=self.folder,
                env=own | variables,
                start_new_session=True,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._processes.append(process)
        return process

    def _accepts(self, process: subprocess.Popen[bytes], port: int) -> None:
        def is_open() -> bool:
            assert process.poll() is None, self.logs()
            with socket.socket() as probe:
                return not probe.connect_ex(("127.0.0.1", port))

        eventually(is_open, what=f"port {port} is open")

    def _balance(self, idle: int, **services: Sequence[int]) -> list[int]:
        """Start HAProxy in front of each service's ports, and return the port of each service."""
        program = shutil.which("haproxy", path=f"{os.environ['PATH']}:/usr/sbin")
        if not program:
            reason = "HAProxy is not installed: apt-get install haproxy"
            pytest.fail(reason) if os.environ.get("CI") else pytest.skip(reason)
        self._control, *ports = free_ports(1 + len(services))
        lines = ["global", "nbthread 1", "maxconn 400", f"stats socket 127.0.0.1:{self._control} level admin"]
        lines += ["defaults", "mode tcp", "timeout connect 5s", f"timeout client {idle}s"]
        lines += [f"timeout server {idle}s", "retries 3", "option redispatch 1"]
        for port, (name, targets) in zip(ports, services.items(), strict=True):
            lines += [f"listen {name}", f"bind 127.0.0.1:{port} ssl crt server.pem", "balance roundrobin"]
            lines += [f"server s{number} 127.0.0.1:{target}" for number, target in enumerate(targets)]
        (self.folder / "haproxy.cfg").write_text("\n".join([*lines, ""]))
        self._accepts(self._spawn("haproxy", [program, "-db", "-f", "haproxy.cfg"]), ports[-1])
        return ports


class Broker(_Site):
    """RabbitMQ behind a load balancer. Create it with `broker` or `shared_broker`."""

    #: The HTTP API, as the provider's administrator.
    api: HttpApi

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        #: The virtual hosts that `settings` has created.
        self.vhosts: list[str] = []
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}
        self._node_ports: list[list[int]] = []

    def settings(self, vhost: str, tag: str = "administrator") -> dict[str, str]:
        """Create a virtual host and a login with ``tag``, and return the inventory keys for them."""
        user, password, path = f"login-{vhost}", self.new_password(), quote(vhost, safe="")
        self.vhosts.append(vhost)
        self.api.request("PUT", f"vhosts/{path}", {})
        self.api.request("PUT", f"users/{quote(user, safe='')}", {"password": password, "tags": tag})
        everything = dict.fromkeys(("configure", "write", "read"), ".*")
        self.api.request("PUT", f"permissions/{path}/{quote(user, safe='')}", everything)
        return {
            "broker_url": f"amqps://{quote(user, safe='')}:{password}@localhost:{self.port}/{path}",
            "broker_api_url": f"https://localhost:{self.api_port}",
            "broker_ca_file": str(self.ca_file),
        }

    def restart(self, node: int) -> None:
        """Restart a node, as a maintenance window does: once no queue needs it for a quorum."""
        with self.without(node):
            pass

    @contextlib.contextmanager
    def without(self, node: int, *, killed: bool = False) -> Iterator[None]:
        """Like `restart`, but keep the node stopped, or ``killed``, for the duration of the block."""
        api = self._api_of(node)
        if len(self._nodes) > 1:
            eventually(
                lambda: api.query("health/checks/node-is-quorum-critical")["status"] == "ok",
                what=f"the queues have a quorum without node {node}",
                every=1,
            )
        script = psutil.Process(self._nodes[node].pid)
        for process in [*script.children(recursive=True), script] if killed else ():
            if process.name() == "beam.smp":
                process.kill()
        self._nodes[node].terminate()
        self._nodes[node].wait(WAIT_TIMEOUT)
        yield
        self._start(node)
        self._await(node)

    def tenant(self) -> dict[str, Any]:
        """Return all that the kit must not change: what is outside `vhosts`, and the tenant's messages."""
        found = self.api.request("GET", "definitions")
        kept: dict[str, Any] = {
            kind: sorted((item for item in found[kind] if item["vhost"] == "/"), key=str)
            for kind in ("permissions", "policies", "parameters", "queues", "exchanges", "bindings")
        }
        theirs = {permission["user"] for permission in kept["permissions"]} | {
            f"login-{name}" for name in self.vhosts
        }
        kept["users"] = sorted((user for user in found["users"] if user["name"] in theirs), key=str)
        kept["vhosts"] = sorted(vhost["name"] for vhost in found["vhosts"])
        kept["cluster_name"] = self.api.request("GET", "cluster-name")
        peek = {"count": 10, "ackmode": "ack_requeue_true", "encoding": "auto"}
        messages = self.api.request("POST", "queues/%2F/default/get", peek)
        kept["messages"] = sorted(message["payload"] for message in messages)
        return kept

    def _form(self, nodes: int, idle: int, *, slow_retries: bool, settings: dict[str, object]) -> None:
        (self._epmd,) = free_ports(1)
        self._node_ports = [free_ports(3) for _ in range(nodes)]
        self._password = self.new_password()
        common = settings | {"default_user": "provider", "default_pass": self._password}
        common |= {"cluster_name": "provider", "log.console": "true", "log.file": "false"}
        common |= {"cluster_partition_handling": "pause_minority", "management.tcp.ip": "127.0.0.1"}
        common |= {f"cluster_formation.classic_config.nodes.{n}": f"node{n}@localhost" for n in range(nodes)}
        for node, (amqp, http, _) in enumerate(self._node_ports):
            own = common | {"listeners.tcp.1": f"127.0.0.1:{amqp}", "management.tcp.port": http}
            (self.folder / f"node{node}.conf").write_text("".join(f"{k} = {v}\n" for k, v in own.items()))
        retry = "" if slow_retries else "{dead_letter_worker_publisher_confirm_timeout, 5000}"
        (self.folder / "advanced.config").write_text(f"[{{rabbit, [{retry}]}}].\n")
        (self.folder / "enabled_plugins").write_text("[rabbitmq_management].\n")
        (self.folder / ".erlang.cookie").write_text(secrets.token_hex(16))
        (self.folder / ".erlang.cookie").chmod(0o400)
        epmd = shutil.which("epmd", path=testservers.programs().path)
        self._accepts(self._spawn("epmd", [epmd, "-address", "127.0.0.1", "-port", self._epmd]), self._epmd)
        for node in range(nodes):
            self._start(node)
        for node in range(nodes):
            self._await(node)
        # A node that has not joined yet would answer through the load balancer without the others' users.
        assert all(len(self._api_of(node).request("GET", "nodes")) == nodes for node in range(nodes))
        amqp_ports, http_ports, _ = zip(*self._node_ports, strict=True)
        self.port, self.api_port = self._balance(idle, amqp=amqp_ports, api=http_ports)
        url, ca = f"https://localhost:{self.api_port}", self.ca_file.read_text()
        self.api = HttpApi(url, "provider", self._password, ca, timeout=WAIT_TIMEOUT)

    def _start(self, node: int) -> None:
        self._nodes[node] = self._spawn(
            f"node{node}",
            [testservers.programs().rabbitmq / "rabbitmq-server"],
            HOME=str(self.folder),
            LANG="C.UTF-8",
            RUNNING_UNDER_SYSTEMD="true",  # the script execs the node, so that signals reach it
            ERL_EPMD_PORT=str(self._epmd),
            ERL_ZFLAGS="-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
            RABBITMQ_NODENAME=f"node{node}@localhost",
            RABBITMQ_DIST_PORT=str(self._node_ports[node][2]),
            RABBITMQ_MNESIA_BASE=f"{self.folder}/data",
            RABBITMQ_LOG_BASE=f"{self.folder}/log",
            RABBITMQ_CONFIG_FILE=f"{self.folder}/node{node}.conf",
            RABBITMQ_CONFIG_FILES=f"{self.folder}/conf.d",
            RABBITMQ_ADVANCED_CONFIG_FILE=f"{self.folder}/advanced.config",
            RABBITMQ_ENABLED_PLUGINS_FILE=f"{self.folder}/enabled_plugins",
            RABBITMQ_CONF_ENV_FILE=f"{self.folder}/rabbitmq-env.conf",
        )

    def _await(self, node: int) -> None:
        def answers() -> bool:
            with contextlib.suppress(*ERRORS):
                return bool(self._api_of(node).request("GET", "overview"))
            return False

        self._accepts(self._nodes[node], self._node_ports[node][0])
        eventually(answers, what=f"node {node} serves", every=0.3)

    def _api_of(self, node: int) -> HttpApi:
        url = f"http://127.0.0.1:{self._node_ports[node][1]}"
        return HttpApi(url, "provider", self._password, timeout=WAIT_TIMEOUT)

    def _add_tenant(self) -> None:
        put = self.api.request
        for user in _TENANT_USERS:
            put("PUT", f"users/{user}", {"password": self.new_password(), "tags": "management"})
            put("PUT", f"permissions/%2F/{user}", dict.fromkeys(("configure", "write", "read"), ".*"))
        amazon = {"pattern": ".*", "priority": 1, "definition": {"overflow": "reject-publish"}}
        put("PUT", "policies/%2F/AWS-DEFAULT-POLICY-CLUSTER-MULTI-AZ", amazon)
        put("PUT", "policies/%2F/limit", {"pattern": "^default$", "definition": {"max-length": 100}})
        put("PUT", "queues/%2F/default", {"durable": True, "arguments": {"x-queue-type": "quorum"}})
        for payload in ("one", "two", "three"):
            message = {"routing_key": "default", "payload": payload, "payload_encoding": "string"}
            put("POST", "exchanges/%2F/amq.default/publish", message | {"properties": {}})


@contextlib.contextmanager
def broker(
    folder: Path, nodes: int = 1, *, idle: int = IDLE, slow_retries: bool = True, **settings: object
) -> Iterator[Broker]:
    """Run RabbitMQ with Amazon MQ's limits and another tenant. ``settings`` are keys of rabbitmq.conf.

    With ``slow_retries``, RabbitMQ's default, a restart can make a delayed task up to 6 minutes late.
    """
    with contextlib.closing(Broker(folder / f"broker-{secrets.token_hex(3)}")) as site:
        site._form(nodes, idle, slow_retries=slow_retries, settings=AMAZON | settings)
        site._add_tenant()
        yield site


@contextlib.contextmanager
def shared_broker(folder: Path, *, idle: int = IDLE) -> Iterator[Broker]:
    """Put a load balancer in front of the test run's RabbitMQ. It has no limits, tenant or restarts.

    Give each virtual host a unique name. It is deleted afterwards, with the users that have no other one.
    """
    shared = sharedbroker.SharedBroker()
    with contextlib.closing(Broker(folder / f"broker-{secrets.token_hex(3)}")) as site:
        ports = shared.model.ports
        site.port, site.api_port = site._balance(idle, amqp=[ports.amqp], api=[ports.management])
        site.api = shared.api
        try:
            yield site
        finally:
            rights = site.api.request("GET", "permissions")
            others = {right["user"] for right in rights if right["vhost"] not in site.vhosts}
            users = sorted({right["user"] for right in rights} - others)
            site.api.request("POST", "users/bulk-delete", {"users": users})
            for vhost in {right["vhost"] for right in rights} & set(site.vhosts):
                site.api.request("DELETE", f"vhosts/{quote(vhost, safe='')}")


class Store(_Site):
    """Valkey behind one address, which moves like a DNS name: open connections stay where they are."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._password, self._admin = self.new_password(), self.new_password()
        #: The ports of the primary and of its replica, if there is one.
        self._ports: list[int] = []

    def settings(self, database: int = 0) -> dict[str, str]:
        """Return the inventory keys for a database. The URL has a password, but no user name."""
        url = f"rediss://:{self._password}@localhost:{self.port}/{database}"
        return {"result_url": url, "result_ca_file": str(self.ca_file)}

    def admin(self, database: int = 0, *, replica: bool = False) -> Any:
        """Return a Redis client of the primary, or of the replica. It may use every command."""
        return redis.Redis(
            "127.0.0.1", self._ports[replica], database, self._admin, WAIT_TIMEOUT, username="provider"
        )

    def fail_over(self) -> None:
        """Promote the replica, and move the address. The old primary becomes a replica: READONLY."""
        with self.split():
            pass

    @contextlib.contextmanager
    def split(self) -> Iterator[Callable[[], None]]:
        """Fail over slowly: during the block, the old primary accepts writes, which it then loses.

        The address moves after the block, or when the block calls the function that it is given.
        """

        @functools.cache
        def move() -> None:
            self._ports.reverse()
            with socket.create_connection(("127.0.0.1", self._control)) as control:
                control.sendall(f"set server store/s0 addr 127.0.0.1 port {self._ports[0]}\n".encode())
                assert b"port changed" in control.recv(1_000)

        with self.admin(replica=True) as promoted:
            promoted.replicaof("NO", "ONE")
        try:
            yield move
        finally:
            move()
            self._follow()

    @contextlib.contextmanager
    def without_replica(self) -> Iterator[None]:
        """Leave the primary without a replica for the duration of the block."""
        with self.admin(replica=True) as replica, self.admin() as primary:
            replica.replicaof("NO", "ONE")
            eventually(lambda: not primary.info("replication")["connected_slaves"], what="the replica left")
        try:
            yield
        finally:
            self._follow()

    def tenant(self) -> dict[bytes, tuple[bytes, int]]:
        """Return the other tenant's keys, each with its value and the seconds until it expires."""
        with self.admin(TENANT_DATABASE) as client:
            return {key: (client.get(key), client.ttl(key)) for key in client.scan_iter()}

    def _form(self, servers: int, denied: Sequence[str], idle: int, settings: dict[str, object]) -> None:
        self._ports = free_ports(servers)
        refused = " ".join(f"-{command}" for command in denied)
        for port in self._ports:
            lines = [f"port {port}", "bind 127.0.0.1", 'save ""', "set-proc-title no", "maxmemory 256mb"]
            lines += [f"dbfilename {port}.rdb", "repl-diskless-sync-delay 0"]
            lines += [f"cluster-port {free_ports(1)[0]}", "masteruser provider", f"masterauth {self._admin}"]
            lines += [f"user provider on >{self._admin} ~* &* +@all"]
            lines += [f"user default on >{self._password} ~* &* +@all {refused}"]
            lines += [f"{name.replace('_', '-')} {value}" for name, value in settings.items()]
            (self.folder / f"{port}.conf").write_text("\n".join([*lines, ""]))
            self._accepts(self._spawn(f"valkey{port}", [testservers.programs().valkey, f"{port}.conf"]), port)
        if settings.get("cluster_enabled") == "yes":
            with self.admin() as client:
                client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
                eventually(lambda: client.cluster("INFO")["cluster_state"] == "ok", what="the shard serves")
        else:
            with self.admin(TENANT_DATABASE) as client:
                client.mset({"session:1": "theirs", "celery-task-meta-1": "{}", "redbeat::lock": "theirs"})
        if servers > 1:
            self._follow()
        (self.port,) = self._balance(idle, store=self._ports[:1])

    def _follow(self) -> None:
        with self.admin(replica=True) as replica, self.admin() as primary:
            replica.replicaof("127.0.0.1", self._ports[0])
            eventually(
                lambda: (
                    replica.info("replication")["master_link_status"] == "up"
                    and primary.info("replication").get("slave0", {}).get("state") == "online"
                ),
                what="the replica has caught up",
            )


@contextlib.contextmanager
def store(
    folder: Path,
    *,
    replica: bool = True,
    denied: Sequence[str] = ("config", "acl"),
    idle: int = IDLE,
    **settings: object,
) -> Iterator[Store]:
    """Run Valkey without the commands ``denied``. ``settings`` are keys of valkey.conf, with underscores."""
    with contextlib.closing(Store(folder / f"store-{secrets.token_hex(3)}")) as site:
        site._form(1 + replica, denied, idle, settings)
        yield site


def main() -> None:
    """Print the inventory keys of two apps, and keep the servers running until Ctrl-C or SIGTERM."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        contextlib.suppress(KeyboardInterrupt),
        tempfile.TemporaryDirectory(prefix="clusterkit-provider-") as folder,
        broker(Path(folder), int(sys.argv[1]) if sys.argv[1:] else 1) as rabbitmq,
        store(Path(folder)) as valkey,
    ):
        for database, (name, tag) in enumerate({"shop": "administrator", "blog": "policymaker"}.items()):
            keys = rabbitmq.settings(name, tag) | valkey.settings(database)
            print(f"# {name}: the login has the tag {tag}\n{yaml.safe_dump(keys, width=200)}")  # noqa: T201
        print("# Ctrl-C stops the servers and deletes their data.", flush=True)  # noqa: T201
        signal.pause()


if __name__ == "__main__":
    main()
