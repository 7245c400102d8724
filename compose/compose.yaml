# The cluster as containers: broker, result store, worker nodes, scheduler and Flower. `clusterkit compose up` builds
# the images, renders the configuration and starts the services. To run other Compose commands on the project:
#   docker compose --env-file .cluster/compose/compose.env ps        (logs, exec, restart, ...)
# Ports are published on loopback only, and the containers share a private network.
name: ${PROJECT:?run clusterkit compose up first}

services:
  broker1:
    extends: {file: services.yaml, service: broker}
    hostname: broker1.${DOMAIN}
    env_file: ${FILES}/broker1.env
    networks: {default: {aliases: ["broker1.${DOMAIN}", "brokers.${DOMAIN}"]}}
    ports: ["127.0.0.1:${AMQP_PORT}:${AMQP_PORT}", "127.0.0.1:${MANAGEMENT_PORT}:${MANAGEMENT_PORT}"]
    volumes: ["${FILES}/broker1:/config:ro", "broker1:/opt/clusterkit/rabbitmq"]

  store:
    extends: {file: services.yaml, service: store}
    hostname: store.${DOMAIN}
    env_file: ${FILES}/store.env
    networks: {default: {aliases: ["store.${DOMAIN}"]}}
    ports: ["127.0.0.1:${RESULTS_PORT}:${RESULTS_PORT}"]
    volumes: ["${FILES}/store:/config:ro", "store:/opt/clusterkit/valkey"]

  worker-cpu:
    extends: {file: services.yaml, service: worker}
    env_file: ${FILES}/worker-cpu.env
    depends_on: &servers
      broker1: {condition: service_healthy}
      store: {condition: service_healthy}
    volumes: ["${FILES}/worker-cpu:/config:ro", "worker-cpu:/opt/clusterkit/worker"]

  worker-io:
    extends: {file: services.yaml, service: worker}
    env_file: ${FILES}/worker-io.env
    depends_on: *servers
    volumes: ["${FILES}/worker-io:/config:ro", "worker-io:/opt/clusterkit/worker"]

  worker-default:
    extends: {file: services.yaml, service: worker}
    env_file: ${FILES}/worker-default.env
    depends_on: *servers
    volumes: ["${FILES}/worker-default:/config:ro", "worker-default:/opt/clusterkit/worker"]

  scheduler:
    extends: {file: services.yaml, service: scheduler}
    env_file: ${FILES}/scheduler.env
    depends_on: *servers
    volumes: ["${FILES}/scheduler:/config:ro", "scheduler:/opt/clusterkit/scheduler"]

  flower:
    extends: {file: services.yaml, service: flower}
    env_file: ${FILES}/flower.env
    depends_on: *servers
    ports: ["127.0.0.1:${FLOWER_PORT}:${FLOWER_PORT}", "127.0.0.1:${METRICS_PORT}:${METRICS_PORT}"]
    volumes: ["${FILES}/flower:/config:ro", "flower:/opt/clusterkit/flower"]

volumes: {broker1: , store: , worker-cpu: , worker-io: , worker-default: , scheduler: , flower: }
