"""Entry points of the `clusterkit` command, which joins the commands of `ops` and `extras`."""
