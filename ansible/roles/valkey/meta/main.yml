---
galaxy_info:
  role_name: valkey
  author: clusterkit
  description: Run Valkey or Redis, alone or replicated with Sentinel
  license: Apache-2.0
  min_ansible_version: "2.17"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
    - name: Ubuntu
      versions: [noble]
dependencies: []
