"""Add inventories, JSON schemas, `.gitignore` lines and a GitHub Actions workflow to an app's repository."""

import json
import os
import socket
import tomllib
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any, Final

import jinja2
import yaml
lazy from setuptools import discovery  # type: ignore[import-untyped]

from clusterkit.ops.build import dependencies, plain_folder
from clusterkit.ops.build.declared.services import Project
from clusterkit.ops.build.tools import run
from clusterkit.ops.common import durable, resources
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.init.detect import Detected, detect, of_package
from clusterkit.ops.init.sources import Named, translate_both
from clusterkit.ops.inventory import loader, project_root, schema
from clusterkit.ops.inventory.model import PORT_OFFSETS
from clusterkit.ops.inventory.model.existing import GUIDE
from clusterkit.ops.inventory.project_root import CLUSTERS, SHARED_SETTINGS
from clusterkit.runtime import __version__
from clusterkit.runtime.contract.cluster_file import STATE_DIRECTORY
from clusterkit.runtime.errors import BadInputError, ClusterkitError

_CLUSTERS: Final = ("local", "production")
_IGNORED: Final = (
    f"{STATE_DIRECTORY}/",
    f"{CLUSTERS}/*/{loader.SECRETS_FILE}",
)
#: Above clusterkit's own clusters, and below Linux's ephemeral ports (32768). No two `PORT_OFFSETS` differ by
#: a multiple of 50, so no two of these bases share a port.
PORT_BASES: Final = range(27_000, 32_000, 50)


@dataclass
class Initialized:
    """The result of `clusterkit init`: the detected app, the files written, and warnings."""

    found: Detected | None
    """None if the project already had inventories."""
    files: dict[Path, str] = field(default_factory=dict)
    """What happened to each file: `created`, `appended` or `kept`."""
    warnings: list[str] = field(default_factory=list)


def init(  # noqa: PLR0913 - one for each option
    root: Path,
    app: str = "",
    *,
    github: bool = False,
    existing: str = "",
    package: str = "",
    named: Named | None = None,
) -> Initialized:
    """Create the missing inventories and `.gitignore` lines in the app's repository ``root``.

    ``app`` is the Celery app's name, which is detected if empty. ``github`` adds a GitHub Actions workflow.
    ``existing`` names the cluster that gets `broker_url` and `result_url`. ``package`` is the requirement
    of an app from a package index, such as `name==1.2`. ``named`` are the files that the user chose.
    Inventories are written only if the project has none. Their JSON Schemas, for editors, are written to
    the state directory, which git ignores.

    Raises:
        BadInputError: the Celery app was not found, or a file cannot be read or written.
        ReleaseError: the app's `pyproject.toml` is invalid.
    """
    if project_root.is_kit(root):
        raise BadInputError(
            f"init sets up your app's repository, but {root} is clusterkit's own repository",
            next_step="clusterkit init path/to/your/app",
        )
    if existing and (existing not in _CLUSTERS or loader.clusters(root)):
        raise BadInputError(
            f"--existing-servers {existing}: init does not create a cluster of that name",
            next_step=f"name {' or '.join(_CLUSTERS)}; for an inventory that you already have, see {GUIDE}",
        )
    named = named or Named()
    if any(named) and package:
        raise BadInputError(
            "--package does not work with --from or --production", next_step="remove one of the options"
        )
    try:
        done = Initialized(None)
        if not loader.clusters(root):
            done.found = of_package(root, app, package) if package else detect(root, app, named)
            done.warnings += done.found.warnings
        new = (
            _inventories(root, done.found, existing, package)
            if done.found
            else _missing_secrets(root, named, done.warnings)
        )
        new |= _workflow(root) if github else {}
        additions = {root / ".gitignore": _ignore_lines(root / ".gitignore")}
        worker = done.found.declared.worker if done.found else None
        if (worker and worker.image_place) or any(root.glob("Dockerfile*")):  # for its `COPY . .`
            additions[root / ".dockerignore"] = _ignore_lines(root / ".dockerignore")
        if not done.found:
            done.warnings.append(f"{CLUSTERS} already has inventories, which were left unchanged")
        elif not package:
            additions |= _packaging(root, done.found, done.warnings)
        done.files |= {path: _append(path, text) for path, text in additions.items()}
        # After .gitignore, which must cover the secrets from the start.
        done.files |= {path: _create(path, text) for path, text in new.items()}
        _update_schemas(root)
        done.warnings += _ignored_by_git(root, [path for path in new if path.name != loader.SECRETS_FILE])
    except OSError as error:
        raise BadInputError(
            f"cannot read or write {error.filename}: {error.strerror}",
            next_step="fix that path and run the command again",
        ) from None
    return done


def _create(path: Path, text: str) -> str:
    if os.path.lexists(path):
        return "kept"
    durable.make_directory(path.parent)
    path.touch(0o600 if path.name == loader.SECRETS_FILE else 0o666)
    path.write_text(text, encoding="utf-8")
    durable.flush(path, path.parent)  # a later run would keep an empty file
    return "created"


def _update_schemas(root: Path) -> None:
    for path, text in schema.documents(root / STATE_DIRECTORY).items():
        committed = root / CLUSTERS / path.name
        file = committed if committed.exists() else path
        if _create(file, text) == "kept" and not file.is_symlink():
            file.write_text(text, encoding="utf-8")


def _append(path: Path, text: str) -> str:
    if not (text and path.exists()):
        return _create(path, text)
    with path.open("a", encoding="utf-8") as file:
        file.write(f"\n{text}")
    return "appended"


def _one_line(value: object) -> str:
    text = yaml.safe_dump(value, default_flow_style=True, width=10_000, sort_keys=False)
    text = text.removesuffix("\n...\n").strip()
    return json.dumps(value, ensure_ascii=False) if "\n" in text else text


@cache
def _templates() -> jinja2.Environment:
    environment = jinja2.Environment(  # noqa: S701 - YAML, not HTML
        loader=jinja2.FileSystemLoader(Path(__file__).with_name("templates")),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["yaml"] = _one_line
    environment.filters["quoted"] = lambda text: json.dumps(text, ensure_ascii=False)
    return environment


def _render(template: str, **values: Any) -> str:
    return _templates().get_template(f"{template}.yml.j2").render(values)


def _inventories(root: Path, found: Detected, existing: str, package: str) -> dict[Path, str]:
    source = [package] if package else os.path.relpath(found.folder, root / CLUSTERS / "local")
    # Production's nodes are the shared ones, so that a cluster added later gets none for development.
    shared = found.nodes(production=True)
    files = {
        root / SHARED_SETTINGS: _render(
            "shared",
            found=found,
            nodes=shared,
            variables={},
            source=source,
            version=__version__,
            package=package,
        )
    }
    port_bases = {"local": _port_base(root)}
    port_bases["compose"] = _port_base(root / "compose", taken=port_bases["local"])
    for name in (*_CLUSTERS, "compose"):
        folder = root / CLUSTERS / name
        declared = found.production if name == "production" else found.declared
        nodes = found.nodes(production=name == "production")
        if name == "compose":  # which cannot resize a node
            nodes = [
                node | {"concurrency": node["concurrency"]["max"]}
                if isinstance(node.get("concurrency"), dict)
                else node
                for node in nodes
            ]
        is_shared = _unnamed(nodes) == _unnamed(shared) and not declared.node_variables
        files[folder / "group_vars" / "all.yml"] = _render(
            name,
            found=found,
            declared=declared,
            nodes=[] if is_shared else nodes,
            variables=declared.node_variables,
            source=source,
            port_base=port_bases.get(name),
            existing=name == existing,
        )
        if name == "compose":
            hosts = (resources.KIT / CLUSTERS / name / loader.HOSTS_FILE).read_text(encoding="utf-8")
            files[folder / loader.HOSTS_FILE] = (
                f"# yaml-language-server: $schema=../../../.cluster/hosts.schema.json\n{hosts}"
            )
        else:
            files[folder / loader.HOSTS_FILE] = _render(f"{name}-hosts", existing=name == existing)
        if declared.secrets:
            files[folder / loader.SECRETS_FILE] = yaml.safe_dump(declared.secrets)
    return files


def _unnamed(nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [node | {"name": ""} for node in nodes]


def _missing_secrets(root: Path, named: Named, warnings: list[str]) -> dict[Path, str]:
    """Return the secrets files that a new clone lacks. Secrets without a source add to ``warnings``."""
    files = {}
    for name in ("local", "compose"):
        file = root / CLUSTERS / name / loader.SECRETS_FILE
        with suppress(ClusterkitError):  # other commands report a missing or invalid inventory
            cluster = loader.load(name, root)
            sources = [cluster.secrets, *(node.secrets for node in cluster.worker_nodes)]
            wanted = {key for secrets in sources for key in secrets if secrets[key].file == file.name}
            if wanted and not file.exists():
                declared = translate_both(Project(root), cluster.celery_app, named)[0].secrets
                if values := {key: declared[key] for key in wanted if key in declared}:
                    files[file] = yaml.safe_dump(values)
                if missing := sorted(wanted - declared.keys()):
                    warnings.append(
                        f"found no value for {', '.join(missing)} in a Compose file's or Procfile's workers:"
                        f" write a `NAME: value` line for each to {file.relative_to(root)}, with mode 600"
                    )
    return files


def _port_base(root: Path, taken: int = 0) -> int:
    """Choose `port_base`, the start of a local cluster's port range, from a hash of the path ``root``.

    Ranges in which a port is already in use are skipped, and so is the base ``taken``.
    """
    start = zlib.crc32(bytes(root)) % len(PORT_BASES)
    for base in chain(PORT_BASES[start:], PORT_BASES[:start]):
        if base == taken:
            continue
        with suppress(OSError):
            for offset in PORT_OFFSETS.values():
                socket.create_server(("127.0.0.1", base + offset)).close()
            return base
    return PORT_BASES[start]


def _ignore_lines(file: Path) -> str:
    present = file.read_text("utf-8-sig", "replace").splitlines() if file.exists() else []
    missing = [line for line in _IGNORED if line not in present]
    return "\n".join(["# clusterkit: local state and unencrypted secrets", *missing, ""]) if missing else ""


def _ignored_by_git(root: Path, files: list[Path]) -> list[str]:
    """Return a warning if git ignores any of ``files``, as the common pattern `[Ll]ocal` makes it do."""
    ignored = plain_folder.ignored(root) if files else ()
    paths = sorted(path for path in ignored if any(file.is_relative_to(path) for file in files))
    names = [str(path.relative_to(root)) for path in paths if set(paths).isdisjoint(path.parents)]
    lines = "".join(f"\n  !/{name}" for name in names)
    warning = f"git ignores files that a clone needs. To commit them, add to .gitignore:{lines}"
    return [warning] if names else []


def _workflow(root: Path) -> dict[Path, str]:
    git = plain_folder.find_upwards(root, [".git"])
    top, branch = git.parent if git else root, "main"
    # Not the current branch, which may be a feature branch that must not be deployed.
    with suppress(ReleaseError):
        head = run(["git", "symbolic-ref", "--short", "refs/remotes/origin/HEAD"], "", top)
        branch = head.strip().removeprefix("origin/")
    text = _render("workflow", branch=branch, folder=str(root.relative_to(top)))
    return {top / ".github" / "workflows" / "clusterkit.yml": text}


def _packaging(root: Path, found: Detected, warnings: list[str]) -> dict[Path, str]:
    """Return {path: text to append} if `pyproject.toml` must stop setuptools from packaging deploy/.

    Otherwise return an empty dict. Packaging problems that the user must fix are appended to ``warnings``.
    """
    if not plain_folder.is_package(found.folder):
        try:
            keys = found.declared.dependencies
            dependencies.files(found.folder, keys.get("dependency_files", ()), optional=bool(keys))
        except ReleaseError as error:
            warnings.append(f"{error}: {error.next_step}")
    if found.folder != root or not _discovers_packages(root):
        return {}

    packages = [name for name in discovery.FlatLayoutPackageFinder.find(root) if "." not in name]
    names = packages or discovery.FlatLayoutModuleFinder.find(root)
    if len(names) != 1:  # discovery already fails, with or without deploy/
        return {}
    file = root / "pyproject.toml"
    setting = (
        f"[tool.setuptools.packages.find]\ninclude = {json.dumps([names[0], f'{names[0]}.*'])}"
        if packages
        else f"[tool.setuptools]\npy-modules = {json.dumps(names)}"
    )
    # The setting would turn a plain folder into a package, and a table cannot be defined twice.
    if plain_folder.is_package(root):
        with suppress(tomllib.TOMLDecodeError):
            tomllib.loads(f"{file.read_text(encoding='utf-8-sig')}\n{setting}")
            return {file: f"# Otherwise setuptools would take deploy/ for a package.\n{setting}\n"}
    warnings.append(
        f"`pip install .` would take deploy/ for a package. If you use it, add to {file}:\n{setting}"
    )
    return {}


def _discovers_packages(root: Path) -> bool:
    """Return whether the project ``root`` relies on setuptools' automatic flat-layout package discovery.

    Such a project fails to build once it has a second top-level folder, such as deploy/.
    """
    settings = plain_folder.pyproject(root)
    return (
        "project" in settings
        and settings.get("build-system", {}).get("build-backend", "setuptools").startswith("setuptools")
        and not {"packages", "py-modules", "package-dir"} & {*settings.get("tool", {}).get("setuptools", {})}
        and not (root / "src").is_dir()
        and not any(
            word in file.read_text("utf-8-sig", "replace")
            for file in filter(Path.is_file, (root / "setup.py", root / "setup.cfg"))
            for word in ("packages", "py_modules")
        )
    )
