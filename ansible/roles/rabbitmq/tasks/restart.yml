---
- name: Restart the node when it is safe to stop
  when: rabbitmq_pending | default([]) | length > 0 and not ansible_check_mode
  block:
    # Download first, so that the node is down only while dpkg runs.
    - name: Download the new version
      ansible.builtin.include_role:
        name: packages
        tasks_from: fetch
      vars:
        packages_upgrade: rabbitmq-server
        packages_version: "{{ rabbitmq_package_version }}"
        packages_bundle: "{{ rabbitmq_package_bundle }}"
      when: rabbitmq_package_version | length > 0

    - name: Check the quorum
      ansible.builtin.import_tasks: gate.yml

    - name: Put the node into maintenance mode
      ansible.builtin.import_tasks: drain.yml

    - name: Upgrade the package
      ansible.builtin.include_tasks: upgrade.yml
      when: rabbitmq_package_version | length > 0

    - name: Restart the node
      ansible.builtin.include_role:
        name: service
        tasks_from: restart
      vars:
        # A restarted epmd forgets its nodes, so the node restarts too.
        service_names: "{{ rabbitmq_pending | union(['rabbitmq']) }}"

    - name: Wait until the node has rejoined
      rabbitmq_node:
        state: joined
        timeout: "{{ rabbitmq_start_timeout }}"
      args: "{{ rabbitmq_data.node }}"
      register: __rabbitmq_after

    - name: Record the restart's versions and duration
      ansible.builtin.set_fact:
        rabbitmq_pending: []
        rabbitmq_restarted:
          before: "{{ __rabbitmq_before.version }}"
          after: "{{ __rabbitmq_after.version }}"
          seconds: "{{ now().timestamp() - __rabbitmq_left | float }}"
      register: rabbitmq_restart_record

    - name: Wait until the node's queue members have caught up
      rabbitmq_gate:
        state: synced
        commands: "{{ service_home }}/bin"
        timeout: "{{ rabbitmq_start_timeout }}"
      args: "{{ rabbitmq_data.member }}"
