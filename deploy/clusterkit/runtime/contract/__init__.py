"""What workers, producers and the command agree on: files, headers, queue and key names, and replies.

Readers may be older or newer than writers. Add only what an older reader can safely ignore, and what a newer
reader can do without. Any other change needs a new `VERSION`.
"""

from typing import Final

#: The version of this format. An external node starts only if its wheel, its export and the cluster agree on
#: it. An incompatible change raises it to the version of the release that makes the change.
VERSION: Final = "0.5.0"
