---
galaxy_info:
  role_name: flower
  author: clusterkit
  description: Run Flower and the metrics exporter
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
dependencies: []
