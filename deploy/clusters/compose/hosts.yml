# One host per container; the worker containers share one. broker2 and broker3 run only with --brokers 3.
# cluster_address is where a container's ports are published, and where clients on this machine connect.
brokers:
  hosts:
    broker1: {cluster_address: 127.0.0.1}
    broker2: {cluster_address: 127.0.0.2}
    broker3: {cluster_address: 127.0.0.3}
results: {hosts: {store: {cluster_address: 127.0.0.1}}}
workers: {hosts: {worker: {cluster_address: 127.0.0.1}}}
schedulers: {hosts: {scheduler: {cluster_address: 127.0.0.1}}}
monitors: {hosts: {flower: {cluster_address: 127.0.0.1}}}
