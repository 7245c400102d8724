---
# A worker node exits only after its running tasks. The progress display reads service_stopping.
- name: List the services
  ansible.builtin.import_tasks: status.yml
  when: service_names | length == 0

- name: Record the services to stop
  vars:
    __running: "{{ service_status | default([]) | rejectattr('state', 'equalto', 'STOPPED') }}"
    __set: "{{ service_set | default('', true) }}"
  ansible.builtin.set_fact:
    service_stopping: >-
      {{ service_names or (__running | selectattr('set', 'in', [__set] if __set else __running | map(attribute='set'))
                           | map(attribute='name') | list) }}

- name: Stop {{ service_names | join(', ') or service_set | default('', true) or 'all services' }}
  block:
    - name: Stop the services
      service_control:
        backend: "{{ service_backend }}"
        home: "{{ service_home }}"
        set: "{{ service_set | default('') }}"
        services: "{{ service_names }}"
        state: stopped
  always:
    # Also after a stop timeout.
    - name: Terminate leftover processes
      leftover_processes:
        home: "{{ service_home }}"
      when: service_set | default('') | length == 0 and service_names | length == 0
      register: service_leftovers
