---
argument_specs:
  main:
    short_description: Configure the cluster's host names and firewall
    description:
      - Writes the cluster's internal names to a block in /etc/hosts, and restricts its ports with an nftables table. Other
        names, rules and ports are not changed.
      - Requires the package nftables if O(host_openings) is not empty.
    options:
      host_cluster: &host_cluster
        type: str
        required: true
        description: Name of the cluster.
      host_home: &host_home
        type: path
        required: true
        description: The cluster's home, which holds the cluster's name and CA certificate.
      host_ca: &host_ca
        type: str
        required: true
        description: The trusted CA certificates, in PEM.
      host_names:
        type: list
        elements: dict
        default: []
        description: Lines of the block in /etc/hosts, in their order. Without any the block is removed.
        options:
          address:
            type: str
            required: true
            description: An IP address.
          name:
            type: str
            required: true
            description: The host name; a name with several addresses has one line for each.
      host_openings:
        type: list
        elements: dict
        default: []
        description: The ports that the firewall guards. Without any the firewall is removed.
        options:
          name:
            type: str
            required: true
            description: The service on the port, as a comment in the rules.
          port:
            type: int
            required: true
            description: The TCP port.
          sources:
            type: list
            elements: str
            required: true
            description: Addresses and address ranges that may connect; the host itself always may.
          control:
            type: bool
            default: false
            description: Whether O(host_operators) may connect, too.
      host_operators:
        type: list
        elements: str
        default: []
        description: Addresses and address ranges of the machines that operate the cluster.
  home:
    short_description: Create only the home and its CA certificate
    options:
      host_cluster: *host_cluster
      host_home: *host_home
      host_ca: *host_ca
  remove:
    short_description: Remove the cluster's host names and firewall rules
    options:
      host_cluster: *host_cluster
