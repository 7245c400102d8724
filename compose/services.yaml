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
  # `clusterkit compose status` finds the containers by this label, in whichever project includes them.
  labels: [clusterkit.service=true]
  # A server must listen on its port. A worker must be connected to the broker, and the scheduler to the result store.
  # Looking for that socket is much cheaper than running RabbitMQ's or Celery's commands.
  healthcheck:
    test: [CMD-SHELL, "printenv CLUSTERKIT_SOCKET | grep -qf - /proc/net/tcp /proc/net/tcp6"]
    interval: 5s # each check costs the Docker engine more than the container
    timeout: 5s
    retries: 18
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
