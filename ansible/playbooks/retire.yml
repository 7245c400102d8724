---
# Stops and removes sets of services, then runs a script in the cluster's home. Worker nodes finish their running tasks
# first, and requeue the others.
#   cluster_retired   host -> `sets`, `script`, and `host`: the arguments of add_host, as the inventory may lack the host
- name: Former services
  hosts: all
  tasks:
    - name: Select the hosts # noqa: args[module]
      ansible.builtin.add_host:
      args: "{{ item.host }}"
      loop: "{{ cluster_retired.values() | list }}"
      changed_when: false

- name: Former services
  hosts: retired
  tasks:
    # The address of a removed host may belong to another machine by now. For `sleep`, see status.yml.
    - name: Read the name of the host's cluster
      ansible.builtin.raw: cat {{ cluster.home | quote }}/cluster 2>/dev/null; sleep 0
      register: retired_cluster
      changed_when: false

    - name: Finish the running tasks and remove the services
      service_control:
        backend: "{{ service_backend }}"
        home: "{{ service_home }}"
        set: "{{ item }}"
        state: removed
      loop: "{{ cluster_retired[inventory_hostname].sets }}"
      when: cluster.name in retired_cluster.stdout.split()

    - name: Inspect or delete the files # noqa: command-instead-of-shell
      ansible.builtin.shell:
        cmd: "{{ cluster_retired[inventory_hostname].script }}"
        chdir: "{{ cluster.home }}"
      changed_when: cluster_retired[inventory_hostname].sets | length > 0
      register: retired_script
      when: cluster.name in retired_cluster.stdout.split()
