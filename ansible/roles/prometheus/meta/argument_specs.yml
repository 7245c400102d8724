---
argument_specs:
  main:
    short_description: Prometheus and Alertmanager for one cluster
    description:
      - Runs the distribution's Prometheus and Alertmanager on loopback, with their own directories, beside any other instance
        on the host. The role C(proxy) exposes Prometheus.
      - Alertmanagers on several hosts deduplicate notifications over mutual TLS with the cluster's CA.
    options:
      prometheus_files:
        type: dict
        required: true
        no_log: true
        description: Base64 contents of C(prometheus.yml), C(rules.yml) and C(alertmanager.yml), by name. If empty, the services
          and their configuration are removed; the data stays.
      prometheus_home:
        type: path
        required: true
        description: The cluster's home; C(prometheus) and C(alertmanager) below it have all that the role writes.
      prometheus_user:
        type: str
        default: clusterkit-prometheus
        description: System user Prometheus runs as.
      prometheus_proxy_user:
        type: str
        default: clusterkit-proxy
        description: System user of the role C(proxy). Alertmanager runs as this user to share the host's certificate.
      prometheus_page:
        type: str
        required: true
        description: External URL of Prometheus, for the links in notifications.
      prometheus_port:
        type: int
        required: true
        description: Port on loopback that Prometheus listens on.
      prometheus_alertmanager_port:
        type: int
        required: true
        description: Port on loopback that Alertmanager listens on.
      prometheus_address:
        type: str
        required: true
        description: IP address at which other Alertmanagers find this one.
      prometheus_peer_port:
        type: int
        required: true
        description: Port at O(prometheus_address) and at each of O(prometheus_peers).
      prometheus_peers:
        type: list
        elements: str
        required: true
        description: IP addresses of the other Alertmanagers. Without any, this one listens on loopback alone.
      prometheus_retention_time:
        type: str
        default: 30d
        description: For how long metrics are kept.
      prometheus_retention_size:
        type: str
        default: 2GB
        description: Disk limit for metrics; the oldest are deleted first.
