"""Runs ansible-lint with the fork servers, for `make lint`. It starts Ansible for each playbook."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.commands import forkserver

if __name__ == "__main__":
    command = [str(Path(sys.executable).with_name("ansible-lint")), "-q"]
    sys.exit(subprocess.call(command, cwd="ansible", env=forkserver.environment(dict(os.environ))))
