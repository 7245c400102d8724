"""Cut the power of a lab's hosts.

Killing a container keeps its page cache, so it loses no data. A host's data is therefore on an ext4 image
(compose/images/host/labinit), which a cut shuts down without a flush. Blocks that have reached the image
survive, as on a disk without a volatile write cache. /usr is not on the image.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final
lazy from collections.abc import Sequence

from clusterkit.extras.lab import machines, plan, ssh
from clusterkit.ops.build.images import docker
from clusterkit.ops.common.errors import DeployError
lazy from clusterkit.extras.lab.machines import Lab

#: Seconds in which every host starts `_CUT`, so that all are cut at the same time.
_LEAD: Final = 1.5
#: Written just before a cut, and never flushed.
_UNFLUSHED: Final = "/var/tmp/power-cut"  # noqa: S108 - in the host
#: Runs in a host, at the Unix time in its argument. The processes are stopped first, so that none can react
#: to the failed disk. The numbers are EXT4_IOC_SHUTDOWN and EXT4_GOING_FLAGS_NOLOGFLUSH (linux/ext4.h).
_CUT: Final = f"""\
import fcntl, os, signal, struct, sys, time
time.sleep(max(float(sys.argv[1]) - time.time(), 0))
with open({_UNFLUSHED!r}, "a") as file:
    file.write(sys.argv[1])
os.kill(-1, signal.SIGSTOP)
if os.path.ismount("/disk"):
    fcntl.ioctl(os.open("/disk", os.O_RDONLY), 0x8004587D, struct.pack("I", 2))
"""


def has_disk(lab: Lab, host: str) -> bool:
    """Return whether ``host`` is running, and has the file system that `cut` can shut down."""
    try:
        docker("exec", lab.container(host), "mountpoint", "--quiet", "/disk")
    except DeployError:
        return False
    return True


def cut(lab: Lab, hosts: Sequence[str]) -> str:
    """Cut the power of ``hosts`` at the same time. Return the text that each wrote last, without a flush."""
    moment = str(time.time() + _LEAD)

    def switch_off(host: str) -> None:
        name = lab.container(host)
        docker("exec", name, "python3", "-I", "-S", "-c", _CUT, moment)
        # Disconnect first, or the shared kernel would close the host's connections cleanly.
        docker("network", "disconnect", "--force", lab.network, name)
        docker("kill", name)

    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(switch_off, hosts))
    return moment


def boot(lab: Lab, hosts: Sequence[str]) -> None:
    """Start ``hosts``, and wait until they accept SSH. Raise DeployError if one does not."""
    network = machines.ensure_network(lab)
    containers = machines.containers(lab)
    for host in hosts:
        machines.resume(lab, containers[host], plan.address(network, host))
    for host in hosts:
        ssh.wait(lab, host, plan.address(network, host), boots=False)


def has_lost(lab: Lab, hosts: Sequence[str], text: str) -> bool:
    """Return whether all ``hosts`` have lost the ``text`` from `cut`. If not, the cut proves nothing."""
    command = f"touch {_UNFLUSHED} && cat {_UNFLUSHED} && rm {_UNFLUSHED}"
    return not any(text in docker("exec", lab.container(host), "sh", "-c", command) for host in hosts)


def cycle(lab: Lab, hosts: Sequence[str]) -> bool:
    """Cut the power of ``hosts``, and boot them again. Return `has_lost`."""
    try:
        text = cut(lab, hosts)
    finally:
        boot(lab, hosts)
    return has_lost(lab, hosts, text)
