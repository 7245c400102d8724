"""Documentation of the options that identify a RabbitMQ node and its cluster."""

from __future__ import annotations


class ModuleDocFragment:
    """An Ansible documentation fragment for the options that identify a RabbitMQ node."""

    DOCUMENTATION = r"""
options:
  node:
    description: Erlang name of the host's node.
    type: str
    required: true
  members:
    description: Erlang names of all nodes that should be in the cluster.
    type: list
    elements: str
    required: true
  remedies:
    description:
      - Advice to include in error messages, such as a command to run. C({node}) is replaced by the node's
        Erlang name and C({host}) by its short host name.
    type: dict
    default: {}
    suboptions:
      start:
        description: How to start a node that is stopped or has not joined.
        type: str
        default: start the node on {host}
      restart:
        description: How to restart a node whose quorum queue members are down.
        type: str
        default: restart the node on {host}
      remove:
        description: How to remove a node whose host has left the cluster.
        type: str
        default: rabbitmqctl forget_cluster_node {node}
      replace:
        description: How to remove a node and rejoin it without data.
        type: str
        default: rabbitmqctl forget_cluster_node {node}, then start it without data
"""
