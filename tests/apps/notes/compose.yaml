include:
  - path: [cluster/compose.yaml, workers.yaml]

services:
  web:
    build: .
    init: true
    ports: ["127.0.0.1:${WEB_PORT:-8000}:8000"]
    env_file: cluster/secrets/producers/client/celery.env
    volumes:
      - ./cluster/secrets/producers/client:/etc/clusterkit:ro
      - uploads:/srv/uploads
    depends_on:
      broker1: {condition: service_healthy}
      store: {condition: service_healthy}

  db:
    build: db
    volumes: [db:/data]
    healthcheck: {test: pg_isready, interval: 5s, start_period: 180s}

volumes:
  db:
  uploads:
