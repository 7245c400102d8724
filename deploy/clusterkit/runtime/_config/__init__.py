"""The cluster file, no-loss settings, queues and broker capabilities."""
