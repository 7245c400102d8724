"""What workers, producers and the command agree on: files, headers, queue and key names, and replies."""
