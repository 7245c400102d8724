"""The dead-letter notifier, which a worker node starts with its name and the app's expiry settings."""

import sys

from clusterkit.runtime.app import app
from clusterkit.runtime.worker import notifier

if __name__ == "__main__":
    notifier.main(app, *sys.argv[1:])
