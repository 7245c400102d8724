---
# Injects a drill's fault: runs fault_scripts[host] (clusterkit.extras.drills.host_actions) on each host that has one.
# The script of a lasting fault first schedules its own undo on the host.
- name: Fault
  hosts: "{{ fault_scripts | default({}) | list }}"
  tasks:
    - name: Run the host's script
      ansible.builtin.shell:
        cmd: "{{ fault_scripts[inventory_hostname] }}"
        executable: /bin/sh
      changed_when: true
      register: fault_result
