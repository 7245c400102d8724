---
galaxy_info:
  role_name: logs
  author: clusterkit
  description: Send logs to a collector
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
dependencies: []
