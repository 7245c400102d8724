---
argument_specs:
  main:
    short_description: Install distribution packages without starting their services
    description:
      - Installs the missing packages of O(packages_list) in one transaction, and keeps their own services from starting, now or
        at boot. Packages are not held, so they get security updates.
      - Sets C(packages_result.programs), the path of each program by its first package name, and C(packages_result.installed).
    options:
      packages_list:
        description: The required programs; the role C(preflight) takes the same list.
        type: list
        elements: dict
        required: true
        options:
          names:
            description: Alternative package names; the first available one is installed.
            type: list
            elements: str
            required: true
          provides:
            description: Absolute paths; the package counts as installed if one of them exists. If empty, dpkg's status decides.
            type: list
            elements: path
            default: []
      packages_bundle:
        description: Path of a bundle from C(make bundle) on the control machine, then the only package source. Or an archive or
          source of the operator's own packages, used in addition to the host's sources. Empty for the host's sources alone.
        type: path
        default: ""
      packages_cache_valid_time:
        description: Seconds for which the host's lists of packages count as fresh.
        type: int
        default: 3600
      packages_lock_timeout:
        description: Seconds to wait for other programs that install packages, such as the host's own upgrades.
        type: int
        default: 300
  inspect:
    short_description: Report what an upgrade would do
    description: Updates only the package lists. The task C(Query the package's available versions) returns the result of the
      module C(distribution_packages).
    options: &inspect
      packages_upgrade:
        description: An installed package. Empty to upgrade the whole host to O(packages_release).
        type: str
        required: true
      packages_bundle:
        description: Path of a bundle from C(make bundle) on the control machine, then the only package source. Or an archive or
          source of the operator's own packages, used in addition to the host's sources. Empty for the host's sources alone.
        type: path
        default: ""
      packages_release:
        description: Another Debian release to take the package from, such as C(forky). The host's sources change only when the
          whole host is upgraded. Empty for the host's sources.
        type: str
        default: ""
      packages_lock_timeout:
        description: Seconds to wait for other programs that install packages, such as the host's own upgrades.
        type: int
        default: 300
  fetch:
    short_description: Download another version of a package and its dependencies
    description: Installs nothing. Run it first to keep C(upgrade) short.
    options: &upgrade
      packages_version:
        description: The version to install; empty for the whole host.
        type: str
        required: true
      <<: *inspect
  upgrade:
    short_description: Install what C(fetch) downloaded
    description: Starts no service. Does nothing if the version is already installed.
    options: *upgrade
