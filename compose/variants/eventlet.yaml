# Run the io node with the eventlet pool: make compose-up VARIANT=eventlet (deprecated; prefer gevent)
services:
  worker-io:
    environment: {CLUSTERKIT_POOL: eventlet, CLUSTERKIT_CONCURRENCY: 100}
