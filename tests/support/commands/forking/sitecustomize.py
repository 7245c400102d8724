"""Hands a starting Python process over to its fork server (`forkserver.py`), and exits as the fork does."""

# ruff: noqa: PTH109 - `pathlib` or `socket` would double this process's CPU time

import _socket
import marshal
import os
import struct
import sys


def _hand_over(program: str) -> None:
    server = _socket.socket(_socket.AF_UNIX)
    server.connect(f"{os.environ['TEST_FORK_SERVERS']}/{program}")
    server.sendmsg([b"."], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("3i", 0, 1, 2))])
    server.sendall(marshal.dumps((sys.prefix, sys.orig_argv[1:], dict(os.environ), os.getcwd(), False)))
    if server.recv(4) != bytes(4):  # the fork's process ID, which is 0 if the server refuses
        status = server.recv(4)
        code = os.waitstatus_to_exitcode(*struct.unpack("i", status)) if status else 1
        os._exit(code if code >= 0 else 128 - code)
    server.close()


match sys.orig_argv[1:]:
    case ["-m", "clusterkit.entry.make", *_]:
        _hand_over("command")
    case [script, *_] if script.endswith("/bin/clusterkit"):
        _hand_over("command")
    case [script, *_] if script.endswith("/ansible/bin/ansible-playbook"):
        _hand_over("playbook")
    case [script, "--syntax-check", *_] if script.endswith("/ansible-playbook"):  # from ansible-lint
        _hand_over("playbook")
    case [] if "CLUSTERKIT_RUN" in os.environ:  # Ansible passes a module on standard input
        _hand_over("module")
