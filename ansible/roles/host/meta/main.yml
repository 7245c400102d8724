---
galaxy_info:
  role_name: host
  author: clusterkit
  description: Configure the cluster's host names and firewall
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
dependencies: []
