"""Options, polling and error handling shared by the RabbitMQ node modules."""

from __future__ import annotations

import http.client
import subprocess
import time
import urllib.error
from typing import TYPE_CHECKING, Any

from ansible.module_utils.clusterkit_rabbitmq import (
    CONNECTION,
    POLL,
    Api,
    BrokerError,
    NotUpError,
    error_text,
    with_node_log,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ansible.module_utils.basic import AnsibleModule

# `node` and `members` are Erlang names: the host's node, and all nodes that should be in the cluster.
# `remedies` is advice for error messages: how to `start`, `restart`, `repair`, `remove` and `replace` a node.
MEMBER: dict[str, Any] = {
    **CONNECTION,
    "node": {"type": "str", "required": True},
    "members": {"type": "list", "elements": "str", "required": True},
    "remedies": {"type": "dict", "required": True},
}
#: The remedies that this run has put into a message.
_advised: set[str] = set()


def run(module: AnsibleModule, act: Callable[[Mapping[str, Any], Api], dict[str, Any]]) -> None:
    """Call `act(options, api)`, then exit the Ansible `module` with the result or with an error message."""
    options = module.params
    node, log_file = options["node"], options["log_file"]
    api = Api(options["url"], options["username"], options["password"], options["ca"])
    try:
        result = act(options, api)
    except NotUpError as error:
        module.fail_json(msg=with_node_log(f"{node}: {error}", log_file))
    except BrokerError as error:
        module.fail_json(msg=str(error), has_remedy=bool(_advised & {"restart", "remove", "replace"}))
    except subprocess.TimeoutExpired as error:
        problem = f"{node}: {error.cmd[0]} did not finish within {error.timeout:.0f} s"
        module.fail_json(msg=with_node_log(problem, log_file))
    except urllib.error.HTTPError as error:
        module.fail_json(msg=f"{node} rejected the request: {error_text(error)}")
    except (OSError, http.client.HTTPException) as error:
        module.fail_json(msg=with_node_log(f"{node} does not respond: {error}", log_file))
    module.exit_json(changed=bool(result.get("changes")), **result)


def remedy(options: Mapping[str, Any], name: str, node: str) -> str:
    """Return advice on how to fix a problem with the RabbitMQ `node`, for use in an error message.

    The text is `options["remedies"][name]`, with the placeholders {node} and {host} filled in.
    """
    _advised.add(name)
    text: str = options["remedies"][name]
    return text.replace("{host}", host_of(node)).replace("{node}", node)


def host_of(node: str) -> str:
    """Return the inventory host name of a RabbitMQ node: `h1` for `rabbit-demo@h1.demo.internal`."""
    return node.partition("@")[2].rsplit(".", 2)[0]


def wait_until(problems: Callable[[], Sequence[str]], timeout: float) -> Sequence[str]:
    """Call `problems` until it returns an empty list or `timeout` seconds pass. Return the last list."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            reasons = problems()
        except (OSError, http.client.HTTPException) as error:
            reasons = [f"the node does not respond: {error}"]
        if not reasons or time.monotonic() > deadline:
            return reasons
        time.sleep(POLL)
