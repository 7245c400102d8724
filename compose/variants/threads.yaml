# Run the io node with the threads pool: make compose-up VARIANT=threads
services:
  worker-io:
    environment: {CLUSTERKIT_POOL: threads, CLUSTERKIT_CONCURRENCY: 20}
