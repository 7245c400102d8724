"""The commands `drill`, `compare` and `lab`."""
