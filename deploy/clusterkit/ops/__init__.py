"""The code of the `clusterkit` command. It runs on the control machine; workers do not need it."""
