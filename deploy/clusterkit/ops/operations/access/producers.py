"""Export a producer's connection files for use on another machine."""

import json
from pathlib import Path

from amqp.exceptions import AccessRefused

from clusterkit.ops.build import release
from clusterkit.ops.common import durable
from clusterkit.ops.config import cluster_files, plain_celery, producer_guide
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store.connection import StoreLoginError
from clusterkit.runtime.errors import BadInputError, ClusterkitError, ClusterUnreachableError, NoClusterError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model import Cluster, Producer


def export(cluster: Cluster, name: str, folder: Path) -> list[Path]:
    """Write the files that producer ``name`` needs to ``folder`` and return their paths.

    The files are the connection settings (JSON), the CA certificate, the runtime as a wheel and unpacked,
    environment files and a README. ``folder`` is created if necessary. An earlier export is replaced.

    Raises:
        BadInputError: the producer does not exist, or ``folder`` contains unrelated files.
        ClusterUnreachableError: the producer has not been deployed yet, or the cluster is not responding.
        ReleaseError: the wheel could not be built.
    """
    producer = find(cluster, name)
    file, wheel = start_export(cluster, "producer", name, cluster_files.path_of(cluster, name), folder)
    # Only programs on this machine can reach a cluster without hosts.
    in_place = "" if cluster.on_hosts else str(folder.resolve())
    installed = in_place or f"/etc/clusterkit/{name}"
    texts = connection_texts(file) | plain_celery.texts(producer, file, installed, cluster.environment)
    for filename, text in producer_guide.texts(producer, file, wheel.name, in_place).items():
        texts[filename] = texts.get(filename, "") + text  # a producer named `celery` has one .env file
    return [wheel, *write_texts(folder, texts), *plain_celery.write_code(folder)]


def start_export(
    cluster: Cluster, kind: str, name: str, path: Path, folder: Path
) -> tuple[ClusterFile, Path]:
    """Log in with the cluster file at ``path``, then copy the runtime's wheel to ``folder``.

    ``kind`` is "producer" or "node". Return the file's content and the wheel's path. `export` has the errors.
    """
    if folder.exists() and any(folder.iterdir()) and not (folder / producer_guide.CLUSTER_FILE).exists():
        raise BadInputError(
            f"{folder} contains other files that the export could overwrite",
            next_step="choose a new folder, such as /tmp/web",
        )
    try:
        client.connect(path=path)
    except ClusterkitError as error:
        next_step = error.next_step
        # These errors advise a producer's program: to check a path, or to run this very export.
        if isinstance(error, NoClusterError) or isinstance(error.__cause__, AccessRefused | StoreLoginError):
            next_step = f"deploy the {kind}'s credentials with {cluster.command('up')}"
        raise ClusterUnreachableError(
            f"nothing was exported: {kind} {name!r} cannot connect to cluster {cluster.name!r}: {error}",
            next_step=next_step,
        ) from error
    built = release.runtime_wheel(cluster.root)
    durable.make_directory(folder, 0o700)
    for old in folder.glob("celery_clusterkit_runtime-*.whl"):
        old.unlink()
    durable.write(folder / built.name, built.read_bytes(), 0o644)
    return ClusterFile.load(path), folder / built.name


def connection_texts(file: ClusterFile) -> dict[str, str]:
    """Return the exported cluster file and, with TLS, the CA certificates, by file name."""
    exported = cluster_files.exported(file)
    paths = {exported.ca_file: file.ca_file, exported.store_ca: file.store_ca}
    cas = {name: Path(path).read_text(encoding="utf-8") for name, path in paths.items() if name}
    return {producer_guide.CLUSTER_FILE: json.dumps(exported.to_json(), indent=1) + "\n", **cas}


def write_texts(folder: Path, texts: dict[str, str]) -> list[Path]:
    """Write ``texts`` to their relative paths, and return the paths. Only CA certificates are public.

    First add the paths to the folder's `.gitignore`, so that no password is committed by accident.
    """
    ignore = folder / ".gitignore"
    old = ignore.read_text(encoding="utf-8").splitlines() if ignore.exists() else []
    new = [line for name in texts if (line := f"/{name}") not in old]
    ignore.write_text("".join(f"{line}\n" for line in (*old, *new)), encoding="utf-8")
    durable.flush(ignore)
    for filename, text in texts.items():
        durable.make_directory((folder / filename).parent)
        write_private(folder / filename, text.encode())
        if Path(filename).match("ca*.pem"):
            (folder / filename).chmod(0o644)
    return [*(folder / filename for filename in texts), ignore]


def find(cluster: Cluster, name: str) -> Producer:
    """Return the producer ``name``. If there is none, raise `BadInputError` and suggest a similar name."""
    found = {producer.name: producer for producer in cluster.all_producers}
    if name in found:
        return found[name]
    raise BadInputError(
        f"cluster {cluster.name!r} has no producer {name!r}. {did_you_mean(name, found, otherwise='It has')}",
        next_step="to add it, edit `producers` in the inventory; see docs/howto/producers.md",
    )
