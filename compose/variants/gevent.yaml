# Run the io node with the gevent pool: make compose-up VARIANT=gevent
services:
  worker-io:
    environment: {CLUSTERKIT_POOL: gevent, CLUSTERKIT_CONCURRENCY: 100}
