---
- name: Check the name, the members, the cookie, the plugins and the operator
  ansible.builtin.assert:
    quiet: true
    that:
      - rabbitmq_name is match('^[A-Za-z0-9][A-Za-z0-9_-]*$')
      - rabbitmq_members | selectattr('name', 'eq', inventory_hostname) | length == 1
      - rabbitmq_members | rejectattr('address', 'match', '^[0-9]+([.][0-9]+){3}$') | length == 0
      - rabbitmq_cookie is match('^[A-Za-z0-9]{20,}$')
      - "'rabbitmq_management' in rabbitmq_plugins"
      - rabbitmq_definitions.users | selectattr('name', 'eq', rabbitmq_operator_user) | selectattr('tags', 'contains', 'administrator') | length == 1
      - not rabbitmq_tls or (rabbitmq_ca is truthy and rabbitmq_certificate is truthy and rabbitmq_key is truthy)
    fail_msg: >-
      The broker cannot be set up. rabbitmq_name ({{ rabbitmq_name }}) must consist of letters, digits, - and _.
      rabbitmq_members ({{ rabbitmq_members | map(attribute='name') | join(', ') }}) must list this host once, and
      only IPv4 addresses ({{ rabbitmq_members | map(attribute='address') | join(', ') }}).
      rabbitmq_cookie must be at least 20 letters and digits. rabbitmq_plugins ({{ rabbitmq_plugins | join(', ') }})
      must include rabbitmq_management. rabbitmq_operator_user ({{ rabbitmq_operator_user }}) must be an administrator
      in rabbitmq_definitions. rabbitmq_tls requires rabbitmq_ca, rabbitmq_certificate and rabbitmq_key.
