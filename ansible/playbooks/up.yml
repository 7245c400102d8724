---
# A whole deployment, which `cluster plan` runs in check mode, also on blank hosts. `cluster up` runs the three parts
# one by one, and `release` the first and the last (clusterkit.ops.operations.release.commands). Their variables:
#   cluster_roles   each role's data by host (clusterkit.ops.config.roles)
#   cluster_plays   the hosts on which each role runs, as a pattern (default: all that it applies to)
- name: Install the release
  ansible.builtin.import_playbook: install.yml

- name: Converge the servers
  ansible.builtin.import_playbook: converge.yml

- name: Roll the release out
  ansible.builtin.import_playbook: rollout.yml
