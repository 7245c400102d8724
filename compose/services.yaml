# Base services that compose.yaml and the variants extend. `clusterkit compose up` renders their files, environment and
# commands from the inventory deploy/clusters/compose and the Ansible roles into .cluster/compose.
x-hardened: &hardened
  restart: unless-stopped
  # Limit each container's log to 100 MB; Docker's default is unlimited.
  logging: {driver: local}
  init: true
  # Every image sets a non-root user.
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  # Up to half of the memory. Some libraries unpack or compile programs there.
  tmpfs: ["/tmp:mode=1777,exec"]
  pull_policy: never

services:
  broker:
    <<: *hardened
    image: ${BROKER_IMAGE}
    stop_grace_period: ${BROKER_STOP}
    # The AMQP port opens last during boot. Checking it is much cheaper than running RabbitMQ's CLI tools.
    healthcheck: &listening
      test: [CMD-SHELL, 'grep -qi ":$$(printf %04x ${AMQP_PORT}) [0-9A-F]*:0000 0A" /proc/net/tcp /proc/net/tcp6']
      interval: 5s # each check costs the Docker engine more than the container
      timeout: 5s
      retries: 18
      start_period: 180s # a broker boots slowly on a busy machine

  store:
    <<: *hardened
    image: ${RESULTS_IMAGE}
    stop_grace_period: ${STORE_STOP}
    healthcheck:
      <<: *listening
      test: [CMD-SHELL, 'grep -qi ":$$(printf %04x ${RESULTS_PORT}) [0-9A-F]*:0000 0A" /proc/net/tcp /proc/net/tcp6']

  worker:
    <<: *hardened
    image: ${WORKER_IMAGE}
    user: clusterkit-worker
    stop_grace_period: ${WORKER_STOP}
    # Checks only the broker connection. `clusterkit compose up` also runs a test task on each node.
    healthcheck: &connected
      <<: *listening
      test: [CMD-SHELL, 'grep -qi ":$$(printf %04x ${AMQP_PORT}) 01" /proc/net/tcp /proc/net/tcp6']

  scheduler:
    <<: *hardened
    image: ${WORKER_IMAGE}
    user: clusterkit-scheduler
    stop_grace_period: ${SCHEDULER_STOP}
    # Checks the connection to the result store, which holds the schedule and the scheduler's lock.
    healthcheck:
      <<: *listening
      test: [CMD-SHELL, 'grep -qi ":$$(printf %04x ${RESULTS_PORT}) 01" /proc/net/tcp /proc/net/tcp6']

  flower:
    <<: *hardened
    image: ${WORKER_IMAGE}
    user: clusterkit-flower
    stop_grace_period: ${FLOWER_STOP}
    healthcheck:
      <<: *listening
      test: [CMD-SHELL, 'grep -qi ":$$(printf %04x ${FLOWER_PORT}) [0-9A-F]*:0000 0A" /proc/net/tcp /proc/net/tcp6']
