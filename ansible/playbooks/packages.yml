---
# Installs the Debian packages that servers and releases need.
- name: Packages
  hosts: "{{ cluster_plays.packages | default('all') }}"
  any_errors_fatal: true
  roles:
    - role: packages
      packages_bundle: "{{ cluster_bundle or packages_data.bundle }}"
