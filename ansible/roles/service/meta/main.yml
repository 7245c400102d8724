---
galaxy_info:
  role_name: service
  author: clusterkit
  description: Run a set of services
  license: Apache-2.0
  min_ansible_version: "2.17"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
    - name: Ubuntu
      versions: [noble]
dependencies: []
