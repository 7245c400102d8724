#!/usr/bin/python
"""Ansible module: create several directories and write several files in one call.

A role needs one module call instead of one for each file. Each file is replaced atomically, after its
`validate` command has succeeded. Contents are never shown, even in diff mode. Returns `changed_paths`.
"""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_files import DIRECTORIES, FILES, FileSet, FileSetError

DOCUMENTATION = """
module: file_set
short_description: Write several directories and files in one call
description:
  - Validates each file, and replaces it atomically. Never shows its content.
  - Internal to clusterkit. The docstring of its source file has the details.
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
