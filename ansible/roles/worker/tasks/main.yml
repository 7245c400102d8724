---
# Nodes that left the inventory keep running, because their replacements may be on the hosts of a later batch.
# All hosts of a batch switch, or none: with any_errors_fatal, one host's failure runs the rescue on every host.
- name: Start new worker nodes beside the ones they replace
  block:
    - name: Run the worker nodes, and wait until new ones pass their checks
      services:
        keep_serving: "{{ worker_wait }}"
        stop_first: "{{ cluster_stop_first | default([]) }}"
        wait: "{{ worker_wait }}"
        socket: "{{ cluster_handover if worker_wait and not ansible_check_mode else '' }}"
        queues: "{{ worker_data.queues }}"
      args: "{{ worker_data.service_set }}"
      register: __worker_applied
  rescue:
    # A node that failed to start has already been removed. `ansible_failed_result` is set only on a host that failed.
    - name: Remove the new nodes
      service_control:
        backend: "{{ service_backend }}"
        home: "{{ service_home }}"
        services: "{{ __worker_joining }}"
        state: discarded
        log_starts: >-
          {{ __worker_applied.log_starts | dict2items
          | selectattr('key', 'equalto', ansible_failed_result.service | default('')) | items2dict }}
        leaving: "{{ __worker_applied.leaving | default([]) }}"
        exited: "{{ ansible_failed_result.exited | default([]) }}"
      register: __worker_discarded
      when: (__worker_joining or __worker_applied.started | default([])) | length > 0

    - name: Report the failed handover
      ansible.builtin.fail:
        msg: "{{ ([ansible_failed_result.msg] + __worker_discarded.logged | default([])) | join('\n') }}"
      when: ansible_failed_result.msg | default('') | length > 0

    # An unreachable host runs no rescue tasks, so no host has failed above. The removed nodes must not be promoted.
    - name: Abort the handover
      ansible.builtin.fail:
        msg: Another host became unreachable, so this host keeps its previous worker nodes.

# Outside the block: once promoted, the new nodes must stay, because the old ones are stopping.
- name: Promote the new nodes
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    services: "{{ __worker_joining }}"
    state: promoted
  when: __worker_applied.joining | length > 0 and not ansible_check_mode
