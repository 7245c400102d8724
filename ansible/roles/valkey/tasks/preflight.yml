---
- name: Check the variables of the result store
  ansible.builtin.assert:
    quiet: true
    that:
      - valkey_passwords.values() | reject('match', '^[A-Za-z0-9]{20,}$') | length == 0
      - valkey_users | map(attribute='name') | difference(valkey_passwords.keys()) | length == 0
      - valkey_maxmemory is match('^[0-9]+([kmg]b?)?$')
      - valkey_addresses | length is odd
      - valkey_address in valkey_addresses
      - not valkey_tls or valkey_certificate.keys() | symmetric_difference(['ca', 'certificate', 'key']) | length == 0
    fail_msg: >-
      The result store cannot be set up. valkey_passwords needs a password of at least 20 letters and digits for each of
      valkey_users ({{ valkey_users | map(attribute='name') | join(', ') }}).
      valkey_maxmemory ({{ valkey_maxmemory }}) must be a number with a unit, such as 1gb.
      valkey_addresses ({{ valkey_addresses | join(', ') }}) must list an odd number of addresses, for a quorum, including
      valkey_address ({{ valkey_address }}). With valkey_tls, valkey_certificate must contain ca, certificate and key.
