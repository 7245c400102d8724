---
# Fails with the log of a worker node that has exited since the rollout. Variables:
#   cluster_started   host -> the `pids` and `log_starts` that the module `services` has returned
- name: Worker exits
  hosts: "{{ cluster_started | default({}) | list }}"
  tasks:
    - name: Check the worker nodes that have not answered
      service_control:
        backend: "{{ service_backend }}"
        home: "{{ service_home }}"
        set: workers
        state: started
      args: "{{ cluster_started[inventory_hostname] }}"
