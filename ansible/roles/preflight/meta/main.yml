---
galaxy_info:
  role_name: preflight
  author: clusterkit
  description: Check that a host can run the cluster
  license: Apache-2.0
  min_ansible_version: "2.17"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
    - name: Ubuntu
      versions: [noble]
dependencies: []
