#!/usr/bin/python
"""Ansible module: create several directories and write several files in one call."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_files import DIRECTORIES, FILES, FileSet, FileSetError

DOCUMENTATION = r"""
---
module: file_set
short_description: Write several directories and files in one call
description:
  - Does the work of M(ansible.builtin.file) and M(ansible.builtin.copy) for all files of a component, so that
    a run costs one module call per role instead of one per file.
  - Never shows file contents, even in diff mode. The result lists only paths.
  - Replaces each file atomically, and only after its O(files[].validate) command has succeeded.
extends_documentation_fragment:
  - clusterkit.files
options:
  owner:
    description: Default owner. The group is this user's primary group. If empty, ownership is not changed.
    type: str
    default: ""
attributes:
  check_mode:
    support: full
author:
  - clusterkit
"""

EXAMPLES = r"""
- name: Write the configuration
  file_set:
    directories:
      - path: /srv/demo/valkey
    files:
      - path: /srv/demo/valkey/valkey.conf
        content: "{{ lookup('ansible.builtin.template', 'valkey.conf.j2') }}"
"""

RETURN = r"""
changed_paths:
  description: Paths that were created or written, or whose mode or owner changed.
  type: list
  elements: str
  returned: always
"""


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "directories": DIRECTORIES,
            "files": FILES,
            "owner": {"type": "str", "default": ""},
        },
        supports_check_mode=True,
    )
    options = module.params
    files = FileSet(module, options["owner"])
    try:
        files.write_all(options["directories"], options["files"])
    except (FileSetError, OSError, ValueError) as error:
        module.fail_json(msg=str(error), changed_paths=files.changed)
    module.exit_json(changed=bool(files.changed), changed_paths=files.changed)


if __name__ == "__main__":
    main()
