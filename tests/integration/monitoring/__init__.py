"""The status, the doctor, the history, Flower's pages, metrics and alerts."""
