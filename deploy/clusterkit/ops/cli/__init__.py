"""The `clusterkit` command: parse options, call an operation, print the result."""
