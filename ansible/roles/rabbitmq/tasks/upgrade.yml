---
- name: Replace the package while the node is stopped
  block:
    - name: Stop the node
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
      vars:
        service_names: [rabbitmq]

    - name: Install the package and its dependencies
      ansible.builtin.include_role:
        name: packages
        tasks_from: upgrade
      vars:
        packages_upgrade: rabbitmq-server
        packages_version: "{{ rabbitmq_package_version }}"
        packages_bundle: "{{ rabbitmq_package_bundle }}"
  rescue:
    # An old node is better than none.
    - name: Start the node with the installed version
      ansible.builtin.include_role:
        name: service
        tasks_from: restart
      vars:
        service_names: [epmd, rabbitmq]

    - name: Report the failure
      ansible.builtin.fail:
        msg: >-
          rabbitmq-server {{ rabbitmq_package_version }} could not be installed, and the node was started again with
          the installed version: {{ ansible_failed_result.msg | default('') }} {{ ansible_failed_result.stderr | default('') }}
