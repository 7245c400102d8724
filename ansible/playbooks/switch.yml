---
# The end of a rolling release: what gives work follows who does it, and `current` points at the release.
- name: Scheduler and Flower
  ansible.builtin.import_playbook: frontends.yml
  vars:
    scheduler_wait: false

- name: Current release
  hosts: workers:schedulers:monitors
  gather_facts: false
  tasks:
    - name: Point at the release
      ansible.builtin.import_role:
        name: release
        tasks_from: switch
        rolespec_validate: false
        public: false
      vars:
        release_id: "{{ cluster_release.id }}"
        release_directory: "{{ cluster.home }}/releases"

    - name: Check the scheduler, which has started meanwhile
      ansible.builtin.import_role:
        name: service
        tasks_from: wait
        rolespec_validate: false
        public: false
      vars:
        service_set: scheduler
      when: inventory_hostname in groups.schedulers
