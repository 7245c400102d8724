---
- name: Run the proxy
  services:
  args: "{{ proxy_data.service_set }}"
  register: __proxy_result

# In every run, because a failed run may have written the files without loading them. Open connections are unaffected.
- name: Reload the configuration
  ansible.builtin.command:
    cmd: "{{ proxy_data.reload }}"
  when: "'proxy' not in __proxy_result.started + __proxy_result.restarted"
  changed_when: false

# Raw for speed: most hosts never had these files.
- name: Remove unused passwords and keys
  ansible.builtin.raw: rm -fv {{ proxy_data.unused }}
  register: __proxy_left
  changed_when: __proxy_left.stdout | length > 0

- name: Wait until the proxy responds
  ansible.builtin.uri:
    url: "{{ proxy_data.url }}"
    ca_path: "{{ proxy_data.ca }}"
    status_code: [403]
  register: __proxy_health
  until: __proxy_health.status == 403
  retries: 30
  delay: 1
  when: not ansible_check_mode
