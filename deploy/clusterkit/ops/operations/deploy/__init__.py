"""Check, plan, deploy, restart and destroy a cluster. Start reading at `up`."""
