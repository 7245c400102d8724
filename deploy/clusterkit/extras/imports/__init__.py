"""`clusterkit cluster import`: moves the tasks, results and schedule of another installation to a cluster."""
