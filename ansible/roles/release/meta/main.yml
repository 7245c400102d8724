---
galaxy_info:
  role_name: release
  author: clusterkit
  description: Install a release of the app without a package index
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie, forky]
dependencies: []
