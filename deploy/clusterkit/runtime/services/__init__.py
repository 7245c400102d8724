"""Long-running services: the beat scheduler, the Prometheus exporter and the handler of dead letters."""
