include:
  - path: [cluster/compose.yaml, workers.yaml]

services:
  web:
    build: .
    init: true
    ports: ["127.0.0.1:${WEB_PORT:-8000}:8000"]
    networks: [front]
    env_file: [{path: cluster/secrets/producers/client/celery.env, required: false}]
    volumes:
      - type: bind
        source: ./cluster/secrets/producers/client
        target: /etc/clusterkit
        read_only: true
        bind: {create_host_path: false}
      - uploads:/srv/uploads
    depends_on:
      broker1: {condition: service_healthy}
      store: {condition: service_healthy}

  db:
    build: db
    networks: [back]
    volumes: [db:/data]
    healthcheck: {test: pg_isready, interval: 5s, start_period: 180s}

volumes:
  db:
  uploads:

networks:
  front:
  back: {internal: true}
