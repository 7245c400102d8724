---
galaxy_info:
  role_name: packages
  author: clusterkit
  description: Install distribution packages without starting their services
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
    - name: Ubuntu
      versions: [noble]
dependencies: []
