---
- name: Find all problems of the host
  preflight_host:
  args: "{{ preflight_data }}"
  register: preflight_result
