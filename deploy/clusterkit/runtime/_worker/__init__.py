"""The worker. Start with `lifecycle`, which follows a message from delivery to acknowledgement."""
