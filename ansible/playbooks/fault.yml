---
# Hurts hosts on purpose, for drills: runs the script in fault_scripts[host] on each host that has one. The scripts
# are made by clusterkit.ops.drills.host_actions; those of lasting faults first see to it that the host undoes them by itself.
- name: Fault
  hosts: "{{ fault_scripts | default({}) | list }}"
  gather_facts: false
  tasks:
    - name: Run the host's script
      ansible.builtin.shell:
        cmd: "{{ fault_scripts[inventory_hostname] }}"
        executable: /bin/sh
      changed_when: true
