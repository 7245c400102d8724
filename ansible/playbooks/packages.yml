---
# The distribution's packages: the servers, and what a release is installed with. For the variables see servers.yml.
#   cluster_package_hosts   the hosts that may lack some; all when it is not given
- name: Packages
  hosts: "{{ cluster_package_hosts | default('all') }}"
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: packages
      packages_list: "{{ cluster_packages[inventory_hostname] }}"
      packages_bundle: "{{ cluster_bundle or (cluster_broker_packages if inventory_hostname in groups.brokers else '') }}"
