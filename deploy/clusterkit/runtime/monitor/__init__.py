"""What runs on the monitors: the history, Flower's pages and the exporter. Commands use it too."""
