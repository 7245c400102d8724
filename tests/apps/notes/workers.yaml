services:
  worker-default:
    volumes: [uploads:/srv/uploads]
    depends_on:
      db: {condition: service_healthy}
