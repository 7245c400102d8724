---
galaxy_info:
  role_name: rabbitmq
  author: clusterkit
  description: Run one node of a RabbitMQ cluster
  license: Apache-2.0
  min_ansible_version: "2.17"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
    - name: Ubuntu
      versions: [noble]
dependencies: []
