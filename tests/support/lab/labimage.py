"""The image of a lab host on which the kit's packages are already installed, which shortens a deployment."""

from __future__ import annotations

import hashlib
from typing import Final

import yaml

from clusterkit.ops.build import images
from clusterkit.ops.config import host_requirements
from clusterkit.ops.inventory import loader
from tests.support.harness import ROOT

#: Left out of the image, so that every first deployment still installs a package that has a service.
LEFT_OUT: Final = "nginx"
_DOCKERFILE: Final = """\
FROM {blank}
RUN printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d \\
 && apt-get update \\
 && first() {{ for name; do apt-cache show $name >/dev/null 2>&1 && echo $name && return; done; echo $1; }} \\
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends {packages} \\
 && for unit in {services}; do [ ! -e /lib/systemd/system/$unit ] || systemctl disable $unit || exit; done \\
 && apt-get clean && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d
"""


def disabled_services() -> list[str]:
    """Return the distribution's units that the role `packages` disables."""
    variables = yaml.safe_load((ROOT / "ansible/roles/packages/vars/main.yml").read_text())
    return list(variables["__packages_services"])


def ensure(release: str) -> str:
    """Build the image on top of the blank host of Debian ``release`` if necessary, and return its tag."""
    needed = host_requirements.alternatives(loader.load("local", ROOT))
    dockerfile = _DOCKERFILE.format(
        blank=images.ensure_image("host", release, lambda _: None),
        packages=" ".join(f"$(first {' '.join(names)})" for names in needed if LEFT_OUT not in names),
        services=" ".join(disabled_services()),
    )
    tag = f"clusterkit-test-host:{release}-{hashlib.sha256(dockerfile.encode()).hexdigest()[:12]}"
    if not images.docker("image", "ls", "--quiet", tag):
        images.docker("build", "--quiet", "--tag", tag, "-", stdin=dockerfile, deadline=images.BUILD_DEADLINE)
    return tag
