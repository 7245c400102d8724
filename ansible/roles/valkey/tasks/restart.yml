---
- name: Restart Sentinel
  ansible.builtin.include_role:
    name: service
    tasks_from: restart
  vars:
    service_names: [valkey-sentinel]
  when: "'valkey-sentinel' in __valkey_pending"

- name: Find the master
  valkey_cluster:
    state: query
  args: "{{ valkey_data.server }}"
  when: valkey_data.replicated
  register: __valkey_queried

- name: Restart the server
  when:
    - "'valkey' in __valkey_pending"
    - not valkey_replicas_only or __valkey_queried.master != valkey_data.server.address
  block:
    - name: Fail over to another server
      ansible.builtin.import_tasks: failover.yml

    - name: Restart Valkey
      ansible.builtin.include_role:
        name: service
        tasks_from: restart
      vars:
        service_names: [valkey]

    - name: Record the server's restart
      ansible.builtin.set_fact:
        __valkey_pending: "{{ __valkey_pending | difference(['valkey']) }}"

- name: Wait until the server has rejoined
  ansible.builtin.import_tasks: wait.yml
  when: "'valkey' not in __valkey_pending"

- name: Record Sentinel's restart
  ansible.builtin.set_fact:
    __valkey_pending: "{{ __valkey_pending | difference(['valkey-sentinel']) }}"
