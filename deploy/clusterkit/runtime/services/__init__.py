"""Entry points of the scheduler, exporter and dead-letter notifier."""
