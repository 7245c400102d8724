---
- name: Remove the node {{ rabbitmq_leaving }}
  when: rabbitmq_coordinator and (rabbitmq_removal.member or rabbitmq_removal.queues | length > 0)
  block:
    - name: Remove the node's queue members, which takes minutes if its host is down
      ansible.builtin.command:
        argv: ["{{ service_home }}/bin/rabbitmq-queues", --quiet, shrink, "{{ rabbitmq_leaving }}"]
      changed_when: true
      when: rabbitmq_removal.shrink

    - name: Run forget_cluster_node
      ansible.builtin.command:
        argv: ["{{ service_home }}/bin/rabbitmqctl", --quiet, forget_cluster_node, "{{ rabbitmq_leaving }}"]
      changed_when: true
      when: rabbitmq_removal.member

    # `shrink` succeeds even if it could not remove a member, and the HTTP API is seconds behind.
    - name: Wait until the node and its queue members are gone
      rabbitmq_gate:
        state: removable
        leaving: "{{ rabbitmq_leaving }}"
      args: "{{ rabbitmq_data.member }}"
      register: __rabbitmq_forgotten
      until: not __rabbitmq_forgotten.member and __rabbitmq_forgotten.queues | length == 0
      retries: 30
      delay: 2
