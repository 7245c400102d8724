---
- name: Restart Sentinel
  ansible.builtin.include_role:
    name: service
    tasks_from: restart
  vars:
    service_home: "{{ valkey_home }}"
    service_names: [valkey-sentinel]
  when: "'valkey-sentinel' in __valkey_pending"

- name: Find the master
  valkey_cluster:
    state: query
  when: __valkey_replicated
  register: __valkey_queried

- name: Restart the server
  when:
    - "'valkey' in __valkey_pending"
    - not valkey_replicas_only or __valkey_queried.master | default(valkey_address) != valkey_address
  block:
    - name: Fail over to another server
      valkey_cluster:
        state: replica
      when: __valkey_replicated

    - name: Restart Valkey
      ansible.builtin.include_role:
        name: service
        tasks_from: restart
      vars:
        service_home: "{{ valkey_home }}"
        service_names: [valkey]

    - name: Record the server's restart
      ansible.builtin.set_fact:
        __valkey_pending: "{{ __valkey_pending | difference(['valkey']) }}"

- name: Wait until the server has rejoined
  valkey_cluster:
    state: ready
  when: "'valkey' not in __valkey_pending"

- name: Record Sentinel's restart
  ansible.builtin.set_fact:
    __valkey_pending: "{{ __valkey_pending | difference(['valkey-sentinel']) }}"
