---
# ansible-playbook --inventory deploy/clusters/NAME/hosts.yml patch-hosts.yml
- name: Patch and reboot one host at a time
  hosts: all
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  vars:
    clusterkit: clusterkit # the command, on this machine
    stop_options: "" # such as --force or --timeout 600
  tasks:
    - name: Finish the host's tasks, and stop its services when the cluster can spare them
      ansible.builtin.command:
        cmd: "{{ clusterkit }} host stop {{ inventory_hostname }} --cluster {{ inventory_dir | quote }} --wait {{ stop_options }}"
        chdir: "{{ inventory_dir }}"
      delegate_to: localhost
      vars: { ansible_become: false }
      changed_when: true

    - name: Upgrade the packages
      ansible.builtin.apt:
        update_cache: true
        upgrade: safe
      become: true

    - name: Reboot
      ansible.builtin.reboot:
        # The default, the kernel's boot ID, does not change in a container.
        boot_time_command: systemctl show --property UserspaceTimestamp
      become: true

    - name: Wait until the host's servers have caught up, and its worker nodes run tasks
      ansible.builtin.command:
        cmd: "{{ clusterkit }} host start {{ inventory_hostname }} --cluster {{ inventory_dir | quote }} --wait"
        chdir: "{{ inventory_dir }}"
      delegate_to: localhost
      vars: { ansible_become: false }
      changed_when: true
