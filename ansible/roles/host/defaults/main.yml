---
host_names: []
host_openings: []
host_operators: []
