"""Entry points of the scheduler, the metrics exporter and the dead-letter notifier."""
