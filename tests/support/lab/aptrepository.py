"""A signed apt repository for a lab that, like RabbitMQ's own, has several release series side by side.

RabbitMQ 4.2 is the build that local clusters run. RabbitMQ 4.3 is Debian 14's package, with its dependencies.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import http.server
import subprocess
import tempfile
import textwrap
import threading
from collections.abc import Callable, Iterator
from email.utils import formatdate
from pathlib import Path

from clusterkit.ops.build import images
from tests.support.lab import labimage
from tests.support.servers import testservers

#: Runs on Debian 13 with RabbitMQ. Reads /rabbitmq, and writes the packages and their index to /out.
_BUILD = r"""
version=$(basename /rabbitmq/plugins/rabbit-4* | cut -d- -f2)
home=/package/usr/lib/rabbitmq/lib/rabbitmq_server-$version
mkdir -p $home /package/usr/lib/rabbitmq/bin /package/DEBIAN
cp -rL /rabbitmq/sbin /rabbitmq/escript /rabbitmq/plugins $home
sed -i 's/^SYS_PREFIX=.*/SYS_PREFIX=/' $home/sbin/rabbitmq-defaults
ln -sr $home/sbin/* /package/usr/lib/rabbitmq/bin
dpkg -s rabbitmq-server | grep -E '^(Package|Architecture|Maintainer|Depends|Description):' >/control
echo "Version: $version-1" | cat /control - >/package/DEBIAN/control
chmod -R go+rX /package
dpkg-deb -Znone --build /package /out

find /etc/apt/sources.list* -type f -exec sed -i s/trixie/forky/g {} +
apt-get update
apt-get install --yes --download-only --no-install-recommends rabbitmq-server
for file in /var/cache/apt/archives/*.deb; do cp $file /out/$(basename $file | tr -d %); done

cd /out
for file in *.deb; do
    dpkg-deb --field $file
    printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n\n' $file $(stat -c %s $file) "$(sha256sum $file)"
done >Packages
"""


def build(directory: Path) -> None:
    """Write the packages and their index to ``directory``, unless it has them."""
    if (directory / "Packages").exists():
        return
    directory.mkdir(parents=True, exist_ok=True)
    mounts = f"--volume={testservers.programs().rabbitmq.parent}:/rabbitmq:ro", f"--volume={directory}:/out"
    command = "--entrypoint=sh", labimage.ensure("trixie"), "-ec", _BUILD
    images.docker("run", "--rm", *mounts, *command, deadline=images.BUILD_DEADLINE)


@contextlib.contextmanager
def new_key(algorithm: str = "ed25519") -> Iterator[Callable[..., str]]:
    """Yield a function that runs gpg with a new key, and returns its output. ``text`` is its input."""
    with tempfile.TemporaryDirectory() as home:

        def gpg(*arguments: str, text: str = "") -> str:
            command = ["gpg", "--homedir", home, "--batch", "--quiet", "--passphrase=", *arguments]
            return subprocess.check_output(command, input=text, text=True)

        try:
            gpg("--quick-generate-key", "lab@example.org", algorithm)
            yield gpg
        finally:
            subprocess.run(["gpgconf", "--homedir", home, "--kill", "gpg-agent"], check=False)


def release(directory: Path, index: str, fields: str = "") -> str:
    """Return the unsigned Release file of ``directory``, with the checksum of its file ``index``."""
    content = (directory / index).read_bytes()
    checksum = f"{hashlib.sha256(content).hexdigest()} {len(content)} {index}"
    return f"{fields}Date: {formatdate(usegmt=True)}\nSHA256:\n {checksum}\n"


def sign(directory: Path) -> str:
    """Sign the repository in ``directory`` with a new key, and return the public key in ASCII armor."""
    with new_key() as gpg:
        (directory / "InRelease").write_text(gpg("--clearsign", text=release(directory, "Packages")))
        return gpg("--armor", "--export")


def publish(directory: Path, suite: str, gpg: Callable[..., str]) -> None:
    """Index and sign the packages in ``directory``/pool, with the component `main` of ``suite``."""
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    folder, index = directory / "dists" / suite, f"main/binary-{architecture}/Packages"
    (folder / index).parent.mkdir(parents=True, exist_ok=True)
    with (folder / index).open("w") as file:
        for package in sorted(directory.glob("pool/*.deb")):
            content = package.read_bytes()
            file.write(subprocess.check_output(["dpkg-deb", "--field", package], text=True))
            file.write(f"Filename: pool/{package.name}\nSize: {len(content)}\n")
            file.write(f"SHA256: {hashlib.sha256(content).hexdigest()}\n\n")
    fields = f"Codename: {suite}\nComponents: main\nArchitectures: {architecture}\n"
    (folder / "InRelease").write_text(gpg("--clearsign", text=release(folder, index, fields)))


def fingerprint(gpg: Callable[..., str]) -> str:
    """Return the fingerprint of a `new_key`, as gpg computes it."""
    return gpg("--with-colons", "--fingerprint").partition("fpr:::::::::")[2][:40]


def source(url: str, key: str) -> str:
    """Return the value of `rabbitmq_packages` that trusts only ``key``."""
    folded_key = textwrap.indent(key.replace("\n\n", "\n.\n"), " ")
    return f"Types: deb\nURIs: {url}\nSuites: ./\nSigned-By:\n{folded_key}"


@contextlib.contextmanager
def served(directory: Path, address: str) -> Iterator[str]:
    """Serve ``directory`` on a free port of ``address``, and yield its URL."""
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(directory))
    with http.server.ThreadingHTTPServer((address, 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{address}:{server.server_port}"
        finally:
            server.shutdown()
