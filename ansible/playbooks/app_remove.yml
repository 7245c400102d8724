---
# Deletes the result store of an app that has left `apps`, on whichever host has it.
#   app_store   the store's service `set` and its `directory`
- name: Result store
  hosts: all
  gather_facts: false
  tasks:
    - name: Stop and remove the app's store
      service_control:
        backend: "{{ service_backend }}"
        home: "{{ service_home }}"
        set: "{{ app_store.set }}"
        state: removed

    - name: Delete the store's data
      ansible.builtin.file:
        path: "{{ app_store.directory }}"
        state: absent
