---
# Check mode also reports the settings that are removed.
- name: Try the inventory's settings on a temporary server
  server_trial:
  args: "{{ valkey_data.trial }}"
  when: ansible_check_mode or valkey_data.trial.lines | length > 0
