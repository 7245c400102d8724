"""How messages are made, sent and confirmed."""
