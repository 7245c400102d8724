# Three brokers, each with a replica of every queue, so any one may fail: clusterkit compose up --brokers 3
services:
  broker2:
    extends: {file: services.yaml, service: broker}
    hostname: broker2.${DOMAIN}
    env_file: ${FILES}/broker2.env
    networks: {default: {aliases: ["broker2.${DOMAIN}", "brokers.${DOMAIN}"]}}
    ports: ["127.0.0.2:${AMQP_PORT}:${AMQP_PORT}", "127.0.0.2:${MANAGEMENT_PORT}:${MANAGEMENT_PORT}"]
    volumes: ["${FILES}/broker2:/config:ro", "broker2:/opt/clusterkit/rabbitmq"]

  broker3:
    extends: {file: services.yaml, service: broker}
    hostname: broker3.${DOMAIN}
    env_file: ${FILES}/broker3.env
    networks: {default: {aliases: ["broker3.${DOMAIN}", "brokers.${DOMAIN}"]}}
    ports: ["127.0.0.3:${AMQP_PORT}:${AMQP_PORT}", "127.0.0.3:${MANAGEMENT_PORT}:${MANAGEMENT_PORT}"]
    volumes: ["${FILES}/broker3:/config:ro", "broker3:/opt/clusterkit/rabbitmq"]

volumes: {broker2: , broker3: }
