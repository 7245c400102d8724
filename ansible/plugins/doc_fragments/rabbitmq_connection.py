"""Documentation of the options for connecting to a RabbitMQ node."""

from __future__ import annotations


class ModuleDocFragment:
    """An Ansible documentation fragment for the RabbitMQ connection options."""

    DOCUMENTATION = r"""
options:
  url:
    description: Address of the node's management plugin.
    type: str
    required: true
  username:
    description: A user with the tag C(administrator).
    type: str
    required: true
  password:
    description: The user's password.
    type: str
    required: true
  ca:
    description: CA certificate (PEM) for an C(https) address.
    type: str
    default: ""
  timeout:
    description: Seconds to wait.
    type: int
    default: 120
  log_file:
    description: The node's log file. Its last lines (or the journal's, if the file does not exist) are shown
      when the node does not respond.
    type: path
    default: ""
"""
