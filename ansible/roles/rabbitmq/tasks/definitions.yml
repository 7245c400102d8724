---
# In check mode the node may not be running, and the file has not been updated.
- name: Apply the users, policies and queues
  rabbitmq_definitions:
    url: "{{ __rabbitmq_url }}"
    username: "{{ rabbitmq_operator_user }}"
    password: "{{ rabbitmq_operator_password }}"
    ca: "{{ rabbitmq_ca }}"
    definitions_file: "{{ __rabbitmq_directory }}/definitions.json"
    content: "{{ rabbitmq_definitions | to_json if ansible_check_mode else omit }}"
    port: "{{ rabbitmq_port }}"
    timeout: "{{ rabbitmq_start_timeout }}"
    log_file: "{{ __rabbitmq_log }}"
  when: not ansible_check_mode or __rabbitmq_found.listed | length > 0
  register: rabbitmq_result

- name: Give each queue its members and its leader
  ansible.builtin.import_tasks: rebalance.yml
  when: not ansible_check_mode or __rabbitmq_found.listed | length > 0
