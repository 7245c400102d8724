# The base of each service in compose.yaml. Commands, variables and configuration files are in secrets/.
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
  # `clusterkit status` finds the containers by this label, in whichever project includes them.
  labels: [clusterkit.service=true]
  # A server must listen on its port. A worker must be connected to the broker, and the scheduler to the result store.
  # Looking for that socket is much cheaper than running RabbitMQ's or Celery's commands.
  healthcheck:
    # The check waits for the socket, so that a service that is starting need not wait for the next check.
    test:
      - CMD-SHELL
      - for _ in 1 2 3 4 5 6 7 8 9 10; do
        printenv CLUSTERKIT_SOCKET | grep -qf - /proc/net/tcp /proc/net/tcp6 && exit; sleep 0.4;
        done; exit 1
    interval: 4s # each check costs the Docker engine more than the container
    timeout: 10s
    retries: 11
    start_period: 180s # a broker boots slowly on a busy machine

services:
  broker:
    <<: *hardened
    user: clusterkit-broker

  store:
    <<: *hardened
    user: clusterkit-results

  worker:
    <<: *hardened
    user: clusterkit-worker

  scheduler:
    <<: *hardened
    user: clusterkit-scheduler

  flower:
    <<: *hardened
    user: clusterkit-flower
