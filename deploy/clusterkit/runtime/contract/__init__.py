"""What workers, producers and the command agree on: files, headers, queue and key names, and replies.

Readers may be older or newer than writers. Add only what an older reader can safely ignore, and what a newer
reader can do without. Any other change needs a new `VERSION`.
"""

from typing import Final

#: The release of clusterkit that last changed the contract incompatibly. An external node starts only if its
#: wheel, its export and the cluster agree on it.
VERSION: Final = "0.5.0"
