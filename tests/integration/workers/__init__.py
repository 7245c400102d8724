"""Worker nodes: pools, batches, limits, pauses, control commands and sizes."""
