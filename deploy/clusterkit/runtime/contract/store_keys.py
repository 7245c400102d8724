"""Names of result store keys that the store's ACL rules refer to.

They are defined here so that a deployment can build those rules without importing Celery and redis-py.
"""

from __future__ import annotations

from typing import Final

#: The sorted set of revoked task ids.
REVOKED: Final = "clusterkit:revoked"
#: The list of actions on Flower's pages, as lines of the audit log, and the prefix of their commands.
AUDIT, AUDIT_PREFIX = "clusterkit:audit", "page: "
#: The version of clusterkit that last deployed the cluster.
VERSION: Final = "clusterkit:version"
#: Written before a WAIT, so that a replica has something to confirm.
REPLICATED: Final = "clusterkit:moved"
#: Prefix of the records of why a worker rejected a message.
REJECTIONS: Final = "clusterkit:executions:rejected:"
#: Prefix of the records of dead letters that were already reported to the caller, or replayed.
SETTLED: Final = "clusterkit:executions:deaths:"
#: Followed by a queue's name. The value changes whenever a command is about to read that queue.
READERS: Final = "clusterkit:readers:"
#: Prefix of the records of attempts and workflows (`_store.history`).
HISTORY: Final = "clusterkit:executions:history:"
