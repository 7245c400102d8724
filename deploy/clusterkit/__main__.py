"""``python -m clusterkit``."""

from clusterkit.entry.start import main

main()
