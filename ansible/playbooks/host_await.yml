---
# Waits for apt on hosts_interrupted, the hosts whose upgrade was interrupted: apt keeps running without the playbook.
- name: Interrupted upgrade
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    # Raw, because Python may be in the middle of its upgrade.
    - name: Wait for apt and dpkg to exit
      ansible.builtin.raw: while grep -qsx -e apt-get -e dpkg /proc/[0-9]*/comm; do sleep 2; done
      changed_when: false
      when: inventory_hostname in hosts_interrupted
