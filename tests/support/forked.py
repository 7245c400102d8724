"""Runs the command in its arguments with the fork servers. ansible-lint starts Ansible for each playbook."""

import os
import subprocess
import sys

import forkserver

if __name__ == "__main__":
    sys.exit(subprocess.call(sys.argv[1:], env=forkserver.environment(dict(os.environ))))
