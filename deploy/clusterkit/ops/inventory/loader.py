"""Load and validate an inventory directory, reporting all problems at once with file and line.

Ansible reads the same directory. Files and settings that only Ansible would read (extra inventory files,
clusterkit settings in other group_vars) are rejected, so that nothing is silently ignored.
"""

import contextlib
import json
import os
import re
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Iterable, Iterator

from pydantic import ValidationError
lazy from packaging.version import Version

from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.inventory import host_groups, host_source, omitted, paths, project_root, rules
from clusterkit.ops.inventory.app_variables import APP_VARIABLES
from clusterkit.ops.inventory.messages import describe, is_consequence
from clusterkit.ops.inventory.model import Cluster, Settings
from clusterkit.ops.inventory.model.existing import DEPENDENT_KEYS, URL_KEYS
from clusterkit.ops.inventory.model.fields import KIT_VERSION, SHARED_FILE
from clusterkit.ops.inventory.model.settings import UNTEMPLATED_KEYS, HostSource
from clusterkit.ops.inventory.yaml_source import Document, KeyPath, Position, Problem, format_path, read
from clusterkit.runtime import __version__
from clusterkit.runtime.errors import BadInputError, NoClusterError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model.cluster import Derivation

HOSTS_FILE: Final = "hosts.yml"
#: Values of the app's secrets (`{file: secrets.yml}`). `ansible.cfg` makes Ansible ignore this file.
SECRETS_FILE: Final = "secrets.yml"
#: The encrypted passwords and CA of a cluster. Ansible ignores this file too.
VAULT_FILE: Final = project_root.VAULT_FILE
#: In the state directory: the changes made by `worker scale` (`state.scale_marks`).
SCALE_FILE: Final = "scale.json"
#: In the state directory: the pool that `cluster up --pool` has deployed.
POOL_FILE: Final = "pool"
_CLUSTER_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}")
_VARIABLE_FILE_SUFFIXES = ("", ".yml", ".yaml", ".json")
#: File name suffixes that Ansible ignores in an inventory directory (its REJECT_EXTS and defaults).
_NOT_INVENTORY = (
    *(".pyc", ".pyo", ".swp", ".bak", "~", ".rpm", ".md", ".txt", ".rst"),
    *(".orig", ".cfg", ".retry"),
    *(".pem", ".crt"),  # as set in `ansible.cfg`
)
_OF_EXISTING_SERVERS: Final = {(key,) for key in (*URL_KEYS.values(), *DEPENDENT_KEYS)}
_INVENTORY_FOLDERS = ("group_vars", "host_vars")
_IN_SOURCE: Final = "has no effect with `hosts_from`: move it to the inventory that that key names"
_KNOWN_ENTRIES = (HOSTS_FILE, SECRETS_FILE, VAULT_FILE, *_INVENTORY_FOLDERS)


def load(cluster: str | Path, root: Path, original: Path | None = None, pool: str | None = None) -> Cluster:
    """Load and validate an inventory of the project ``root``.

    ``cluster`` is a directory name in `deploy/clusters/` or the path of an inventory directory. Settings come
    from group_vars/all.yml, or from the files in group_vars/all/ in name order. As in Ansible, a later file
    replaces a whole top-level key. For a temporary copy of an inventory, ``original`` is the directory that
    its relative paths start from. ``pool`` overrides the pool of every worker node: "" overrides nothing, and
    None keeps the override that is deployed.

    Raises:
        NoClusterError: The inventory does not exist.
        InventoryError: The inventory is invalid. The error lists every problem found.
    """
    root = root.resolve()
    directory = _find(cluster, root)
    reader = _Loader(directory, root, original or directory, pool)
    try:
        return reader.load()
    except InventoryError:
        if reader.saved_hosts:  # the settings may name a host of the source that is not deployed yet
            with contextlib.suppress(InventoryError):
                return _Loader(directory, root, original or directory).load(from_source=True)
        raise


def clusters(root: Path) -> list[str]:
    """Return the names of the inventories below `deploy/clusters/` of the project ``root``."""
    return sorted(folder.name for folder in root.glob("deploy/clusters/*") if is_inventory(folder))


def is_inventory(folder: Path) -> bool:
    """Return whether ``folder`` has the hosts or the settings of a cluster."""
    return (folder / HOSTS_FILE).is_file() or (folder / "group_vars").is_dir()


def source_files(app: Path) -> set[Path]:
    """Return the paths in the folder ``app`` that any cluster reads: `hosts_from`, `env_file` and secrets.

    All clusters of a project count, so that they build the same release, and none gets another's passwords.
    """
    sources, files = set(host_source.loaded), set()
    for root in (app, *app.parents):
        for directory in root.glob("deploy/clusters/*/"):
            reader = _Loader(directory, root, directory)
            with contextlib.suppress(KeyError, TypeError, OSError):  # it has no valid `hosts_from`
                reader.read_settings()
                named = reader.raw.get("env_file", [])
                files |= {root / name for name in ([named] if isinstance(named, str) else named)}
                files |= {directory / name for name in _secret_files(reader.raw)}
                sources.add(host_source.locate(reader.raw["hosts_from"]["inventory"], directory, root))
    found = {Path(form(file)) for file in files for form in (os.path.abspath, os.path.realpath)}  # links too
    inside = {path for path in found if app in path.parents and path.is_file()}
    return inside | {path for source in sources for path in host_source.files(source, app)}


def _secret_files(value: object) -> list[str]:
    """Return the `file` of each source of a secret in the unvalidated settings ``value``."""
    if isinstance(value, dict):
        return [value["file"]] if isinstance(value.get("file"), str) else _secret_files([*value.values()])
    return [name for item in value for name in _secret_files(item)] if isinstance(value, list) else []


def scale_marks(state_dir: Path) -> dict[str, Any]:
    """Return the concurrency changes that `clusterkit worker scale` has saved, keyed by worker node name."""
    path = state_dir / SCALE_FILE
    return dict(json.loads(path.read_bytes())) if path.exists() else {}


def settings(cluster: Cluster) -> dict[str, Any]:
    """Return the settings written in the inventory of ``cluster`` or the file it extends. Omit defaults."""
    reader = _Loader(cluster.directory, cluster.root, cluster.directory)
    reader.read_settings()
    paths.rebase(reader.raw, cluster.directory, cluster.root)
    return {key: value for key, value in reader.raw.items() if key != "extends"}


def _find(cluster: str | Path, root: Path) -> Path:
    named = root / "deploy" / "clusters" / cluster
    if _CLUSTER_NAME.fullmatch(str(cluster)) and named.is_dir():
        return named.resolve()
    path = Path(cluster).expanduser()
    if path.is_dir() and (len(path.parts) > 1 or is_inventory(path)):
        return path.resolve()
    known = clusters(root)
    hint = (
        did_you_mean(str(cluster), known, otherwise="Clusters")
        if known
        else "The directory has no inventories"
    )
    raise NoClusterError(
        f"no cluster {str(cluster)!r} found in {root / 'deploy' / 'clusters'}. {hint}",
        next_step="pass --cluster with the name of a directory there, or the path of an inventory directory"
        if known
        else "run `clusterkit init` in your app's repository, or pass the path of an inventory directory",
    )


class _Loader:
    def __init__(self, directory: Path, root: Path, original: Path, pool: str | None = None) -> None:
        self.pool = pool
        self.directory = directory
        self.original = original
        self.root = root
        self.state_dir = root / ".cluster" / directory.name
        self.problems: list[Problem] = []
        self.warnings: list[Problem] = []
        self.reported: set[KeyPath] = set()
        self.raw: dict[str, Any] = {}
        self.saved_hosts: host_source.Hosts = {}
        self.generated_hosts: Path | None = None
        self.positions: dict[KeyPath, Position] = {}
        self.derivation: Derivation | None = None

    def read_settings(self) -> bool:
        return self._read_all_variables() and self._read_shared()

    def load(self, *, from_source: bool = False) -> Cluster:
        self._check_directory()
        readable = self.read_settings()
        self._read_other_variables()
        self._check_version()
        groups = self._read_source(fresh=from_source) if self.raw.get("hosts_from") else self._read_hosts()
        settings = self._read_settings(groups) if readable else None
        if self.problems or settings is None:
            raise self._error()
        return omitted.with_app_settings(self._cluster(settings, groups), self.raw)

    def _check_directory(self) -> None:
        if not _CLUSTER_NAME.fullmatch(self.directory.name):
            self._report(
                self.directory,
                "invalid cluster name: rename the directory, using up to 40 of a-z, 0-9, - and _",
            )
        for entry in sorted(self.directory.iterdir()):
            name = entry.name
            if name in _KNOWN_ENTRIES or name.startswith("."):
                continue
            if not name.endswith(_NOT_INVENTORY):
                self._report(
                    entry,
                    f"Ansible would read this file, but clusterkit reads only {HOSTS_FILE}: move it away",
                )

    def _read_hosts(self) -> host_groups.HostGroups:
        groups = host_groups.parse(read(self.directory / HOSTS_FILE), rules.unneeded_groups(self.raw))
        self.problems += groups.problems
        return groups

    def _read_source(self, *, fresh: bool) -> host_groups.HostGroups:
        if (self.directory / HOSTS_FILE).exists():
            self._report(self.directory / HOSTS_FILE, "is replaced by `hosts_from`: delete this file")
        self._add(
            (path, _IN_SOURCE) for path in self.positions if path and str(path[0]).startswith("ansible_")
        )
        unneeded = rules.unneeded_groups(self.raw)
        try:
            HostSource.model_validate(self.raw["hosts_from"])
        except ValidationError:  # reported with the other settings
            return host_groups.HostGroups()
        if self.problems:
            return host_groups.HostGroups()
        self.raw["hosts_from"] = dict.fromkeys(unneeded, "") | self.raw["hosts_from"]
        source = HostSource(**self.raw["hosts_from"])
        host_source.loaded.add(host_source.locate(source.inventory, self.original, self.root))
        if not (fresh or self.original in host_source.following):
            self.saved_hosts = host_source.saved(self.state_dir)
        hosts, unknown = (
            (self.saved_hosts, {}) if self.saved_hosts else host_source.ask(source, self.original, self.root)
        )
        self.generated_hosts = host_source.write(hosts, self.state_dir)
        groups = host_groups.parse(read(self.generated_hosts), unneeded)
        for problem in groups.problems:
            role, message = str(problem.path[0]), problem.message
            if len(problem.path) == 1:  # the number of its hosts is wrong
                size = f"{getattr(source, role)!r} in {source.inventory} {message.removeprefix('the group ')}"
                message = unknown.get(role, size)
                message = message if role in source.model_fields_set else f"is not set, and {message}"
            self._add([(("hosts_from", *problem.path), message)])
        return groups

    def _all_files(self) -> list[Path]:
        folder = self.directory / "group_vars"
        files = [path for suffix in _VARIABLE_FILE_SUFFIXES if (path := folder / f"all{suffix}").exists()]
        if not files:
            self._report(folder / "all.yml", "file not found: create it with the cluster's settings")
            return []
        for path in files[1:]:
            self._report(path, f"is ignored because group_vars/{files[0].name} exists: merge the two")
        return self._files_below(files[0]) if files[0].is_dir() else [files[0]]

    def _files_below(self, folder: Path) -> list[Path]:
        files = []
        for path in sorted(folder.iterdir()):
            if path.name.startswith(".") or path.name.endswith("~"):
                continue
            if path.is_dir():
                self._report(path, "subdirectories of group_vars/all are not supported: move the files up")
            elif path.suffix in _VARIABLE_FILE_SUFFIXES:
                files.append(path)
        return files

    def _read_all_variables(self) -> bool:
        """Merge the files of group_vars/all; return whether all of them could be read."""
        files = self._all_files()
        readable = bool(files)
        for file in files:
            document = read(file)
            self.problems += document.problems
            self.reported |= {problem.path for problem in document.problems}
            if document.encrypted:
                message = "is encrypted and was skipped; keep clusterkit settings out of it"
                self.warnings.append(Problem(Position(file), (), message))
            elif isinstance(document.data, dict):
                self._merge(document)
            elif document.data is None:
                readable = readable and not document.problems
            else:
                readable = False
                self._report(file, "must be a mapping: `key: value` lines")
        return readable

    def _merge(self, document: Document) -> None:
        for key, value in document.data.items():
            if key.startswith("ansible_"):
                continue
            self.positions = {path: place for path, place in self.positions.items() if path[:1] != (key,)}
            self.raw[key] = value
        self.positions |= document.positions

    def _read_shared(self) -> bool:
        """Load the settings file named by the inventory's `extends` key. Return False on an error."""
        name = self.raw.get("extends", "")
        if name == "":
            return True
        if not isinstance(name, str) or not SHARED_FILE.fullmatch(name):
            self._add([(("extends",), "must name a YAML file beside the inventory, such as ../shared.yml")])
            return False
        document = read(self.directory.parent / Path(name).name)
        self.problems += document.problems
        if document.problems:
            return False
        if document.encrypted or not isinstance(document.data, dict | None):
            self._report(document.file, "must be an unencrypted mapping: `key: value` lines")
            return False
        self._inherit(document)
        return True

    def _inherit(self, shared: Document) -> None:
        # By name, so that a cluster can replace a shared plain variable with a secret, or the reverse.
        own = {name for key in APP_VARIABLES if isinstance(self.raw.get(key), dict) for name in self.raw[key]}
        for key, value in (shared.data or {}).items():
            if key == "extends" or key.startswith("ansible_"):
                message = "has no effect in a shared file: move it to each cluster's group_vars/all.yml"
                self.problems.append(Problem(shared.positions[(key,)], (key,), message))
                continue
            mine = self.raw.get(key)
            if key in APP_VARIABLES and isinstance(value, dict) and isinstance(mine, dict | None):
                self.raw[key] = {name: item for name, item in value.items() if name not in own} | (mine or {})
            elif key in self.raw:
                continue
            else:
                self.raw[key] = value
            places = {path: place for path, place in shared.positions.items() if path[:1] == (key,)}
            self.positions = places | self.positions

    def _check_version(self) -> None:
        """Raise `InventoryError` if the inventory requires a newer version of clusterkit.

        Validation stops here, because keys from the newer version would be reported as mistakes.
        """
        key = "min_clusterkit_version"
        wanted = self.raw.get(key)
        if not isinstance(wanted, str) or not KIT_VERSION.fullmatch(wanted):
            return

        if Version(wanted) > Version(__version__):
            message = f"needs clusterkit {wanted} or later, but this is {__version__}"
            raise InventoryError(
                f"clusterkit is too old for the cluster {self.directory.name!r}:",
                [self._line(Problem(self._position((key,)), (key,), message))],
                next_step="upgrade clusterkit (docs/howto/upgrade.md); nothing was changed",
            )

    def _read_other_variables(self) -> None:
        for folder in _INVENTORY_FOLDERS:
            for file in sorted((self.directory / folder).glob("**/*")):
                below = file.relative_to(self.directory / folder)
                of_all = folder == "group_vars" and below.parts[0].partition(".")[0] == "all"
                if not of_all and file.is_file() and file.suffix in _VARIABLE_FILE_SUFFIXES:
                    if self.raw.get("hosts_from"):
                        self._report(file, _IN_SOURCE)
                    document = read(file)
                    self.problems += document.problems
                    self.problems += host_groups.only_ansible_variables(
                        document, document.data, (), "in this file"
                    )

    def _read_settings(self, groups: host_groups.HostGroups) -> Settings | None:
        paths.rebase(self.raw, self.original, self.root)
        written = rules.RawSettings(self.raw, groups.members, tuple(groups.hosts), self.root, self.original)
        self._add(_templates(self.raw, ()))
        self.derivation = omitted.fill(written, self.state_dir)
        if self.derivation and "workers" in rules.unneeded_groups(self.raw):
            self._add([(("queues",), "is required if all worker nodes are external: list the app's queues")])
        self._keep_scaled(written)
        self._override_pool(written)
        try:
            settings = Settings.model_validate(self._with_home(self.raw))
        except ValidationError as error:
            settings = None
            self._add(
                describe(detail) for detail in error.errors(include_url=False) if not is_consequence(detail)
            )
        self._add(rules.problems(written))
        for path, message in rules.warnings(written):
            self._warn(path, message)
        is_on_hosts = settings and settings.service_backend == "systemd"
        if (
            is_on_hosts
            and self.raw.get("env_file")
            and self._position(("env_file",)).file.name == project_root.SHARED_SETTINGS.name
        ):
            self._warn(
                ("env_file",),
                "this cluster's hosts get the same values as a local cluster; move the key to the"
                " group_vars/all.yml of each cluster that needs the file",
            )
        return settings

    def _keep_scaled(self, written: rules.RawSettings) -> None:
        """Apply the changes made by `clusterkit worker scale` to the raw inventory settings ``written``.

        If a worker node still has a `concurrency` from before it was scaled, use the newer value and warn.
        """
        marks = scale_marks(self.state_dir)
        for path, node in written.nodes():
            mark = marks.get(str(node.get("name")))
            if mark and node.get("concurrency", "auto") in mark["replaces"]:
                node["concurrency"] = size = mark["concurrency"]
                self._warn(
                    (*path, "concurrency"),
                    f"is overridden: {mark['who']} scaled this node to {size}. Write {size} here, or"
                    " change it with clusterkit worker scale",
                )

    def _override_pool(self, written: rules.RawSettings) -> None:
        """Apply `cluster up --pool` to the raw settings, so that they are validated with that pool."""
        pool, file = self.pool, self.state_dir / POOL_FILE
        if pool is None and file.exists():
            pool = file.read_text(encoding="utf-8")
        if not pool:
            return
        if self.raw.get("service_backend") != "supervisor":
            raise BadInputError(
                f"--pool is only for a local cluster, and {self.directory.name!r} is not one",
                next_step=f"set `pool: {pool}` in the inventory's `worker_nodes` (docs/howto/pools.md)",
            )
        for _, node in written.nodes():
            node["pool"] = pool
        message = f"--pool {pool} overrides every node's pool, until the next `up` without it"
        self._warn(("worker_nodes",), message)

    def _with_home(self, raw: dict[str, Any]) -> dict[str, Any]:
        home = raw.get("home", f".cluster/{self.directory.name}")
        if raw.get("service_backend") != "supervisor" or not isinstance(home, str):
            return raw
        return {**raw, "home": (self.root / Path(home).expanduser()).resolve()}

    def _cluster(self, settings: Settings, groups: host_groups.HostGroups) -> Cluster:
        everywhere = tuple(node.name for node in settings.worker_nodes if not (node.hosts or node.external))
        nodes = tuple(
            node.model_copy(update={"hosts": groups.members["workers"]}) if node.name in everywhere else node
            for node in settings.worker_nodes
        )
        return Cluster.model_validate(
            {
                **dict(settings),
                "worker_nodes": nodes,
                "name": self.directory.name,
                "directory": self.directory,
                "root": self.root,
                "members": groups.members,
                "hosts": groups.hosts,
                "host_variables": groups.variables,
                "generated_hosts": self.generated_hosts,
                "nodes_everywhere": everywhere,
                "derivation": self.derivation,
                "ports_place": self._ports_place(),
                "secret_places": {
                    format_path(path): self._place(place)
                    for path, place in self.positions.items()
                    if path[-2:-1] == ("secrets",)
                    or path[:1] == ("alerts",)
                    or path in {*_OF_EXISTING_SERVERS, ("env_file",), ("flower_certificate",)}
                },
                "warnings": tuple(self._line(warning) for warning in self.warnings),
            }
        )

    def _ports_place(self) -> str:
        path: KeyPath = ("ports",) if ("ports",) in self.positions else ("port_base",)
        written = path in self.positions
        return self._place(self._position(path) if written else Position(self._position(()).file))

    def _add(self, findings: Iterable[rules.Finding]) -> None:
        """Record only the first problem of each inventory key; later problems usually follow from it."""
        for path, message in findings:
            if path not in self.reported:
                self.reported.add(path)
                self.problems.append(Problem(self._position(path), path, message))

    def _position(self, path: KeyPath) -> Position:
        """Return the position of ``path``, or of its nearest ancestor that appears in a file."""
        while path not in self.positions:
            if not path:
                return Position(self.directory / "group_vars" / "all.yml")
            path = path[:-1]
        return self.positions[path]

    def _report(self, file: Path, message: str) -> None:
        self.problems.append(Problem(Position(file), (), message))

    def _warn(self, path: KeyPath, message: str) -> None:
        self.warnings.append(Problem(self._position(path), path, message))

    def _line(self, problem: Problem) -> str:
        where = f"{format_path(problem.path)}: " if problem.path else ""
        return f"{self._place(problem.position)}: {where}{problem.message}"

    def _place(self, position: Position) -> str:
        file = _display_path(position.file, self.root)
        return f"{file}:{position.line}" if position.line else str(file)

    def _error(self) -> InventoryError:
        ordered = sorted(self.problems, key=lambda problem: problem.position)
        lines = list(dict.fromkeys(self._line(problem) for problem in ordered))
        count = "a problem" if len(lines) == 1 else f"{len(lines)} problems"
        return InventoryError(
            f"the inventory of the cluster {self.directory.name!r} has {count}:",
            lines,
            next_step="correct the lines above and run the command again; nothing was changed",
        )


def _display_path(file: Path, root: Path) -> Path:
    for base in (Path.cwd(), root):
        if file.is_relative_to(base):
            return file.relative_to(base)
    return file


def _templates(value: Any, path: KeyPath) -> Iterator[rules.Finding]:
    """Yield an error for each value with Jinja syntax, which Ansible would expand but clusterkit does not."""
    if isinstance(value, dict):
        for key, item in value.items():
            if key not in UNTEMPLATED_KEYS:
                yield from _templates(item, (*path, key))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _templates(item, (*path, index))
    elif isinstance(value, str) and ("{{" in value or "{%" in value):
        yield path, "Jinja templates are not supported in clusterkit settings: use a literal value"
