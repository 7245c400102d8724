"""What the modules about one node of a RabbitMQ cluster are told, besides the connection."""

from __future__ import annotations


class ModuleDocFragment:
    """Read by Ansible for ``extends_documentation_fragment: rabbitmq_member``."""

    DOCUMENTATION = r"""
options:
  node:
    description: Erlang name of the host's node.
    type: str
    required: true
  members:
    description: Erlang names of all nodes that the cluster shall have.
    type: list
    elements: str
    required: true
  remedies:
    description:
      - What messages advise against a problem of a node, such as the command that the caller has for it.
        C({node}) stands for the node's Erlang name, C({host}) for the first part of its host's.
    type: dict
    default: {}
    suboptions:
      start:
        description: Brings a node back that does not run or has not joined.
        type: str
        default: start the node on {host}
      restart:
        description: Restarts a node on which members of quorum queues are down.
        type: str
        default: restart the node on {host}
      remove:
        description: Has the cluster forget a node whose host left it.
        type: str
        default: rabbitmqctl forget_cluster_node {node}
      replace:
        description: Has the cluster forget a node, which then joins again without data.
        type: str
        default: rabbitmqctl forget_cluster_node {node}, then start it without data
"""
