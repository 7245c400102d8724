"""Commands that read, move and republish queued messages."""
