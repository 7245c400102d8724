---
argument_specs:
  main:
    short_description: nginx with TLS in front of Flower
    description:
      - Runs a separate nginx instance with its own user and directory. It serves TLS 1.2 and 1.3, adds the security headers
        that Flower lacks, and blocks Flower's own metrics and health check. The kit's metrics have their own password.
      - Configuration and certificate changes are reloaded without closing connections.
    options:
      proxy_home:
        type: path
        required: true
        description: The cluster's home; everything of the proxy is in C(proxy) below it.
      proxy_user:
        type: str
        default: clusterkit-proxy
        description: System user nginx runs as. It may bind low ports.
      proxy_nginx:
        type: path
        default: /usr/sbin/nginx
        description: Path of the nginx program.
      proxy_address:
        type: str
        required: true
        description: IP address nginx listens on.
      proxy_port:
        type: int
        required: true
        description: Port nginx listens on.
      proxy_ca:
        type: str
        required: true
        description: Certificate authority of the host's certificate, as PEM text.
      proxy_certificate:
        type: str
        required: true
        description: The host's certificate, as PEM text.
      proxy_key:
        type: str
        required: true
        no_log: true
        description: Key of the certificate, as PEM text.
      proxy_backends:
        type: list
        elements: dict
        required: true
        description: The Flower instances on loopback.
        options:
          url_prefix:
            type: str
            default: ""
            description: URL prefix, without slashes; empty for the root.
          port:
            type: int
            required: true
            description: Port it listens on.
          read_only:
            type: bool
            default: false
            description: Whether the proxy also blocks all actions.
      proxy_metrics_port:
        type: int
        required: true
        description: Port on loopback of the service that has the cluster's metrics; they are at C(/metrics).
      proxy_prometheus_port:
        type: int
        default: 0
        description: Port on loopback of a Prometheus, which is shown at C(/prometheus/); 0 for none.
      proxy_users:
        type: dict
        default: {}
        no_log: true
        description: Logins for Prometheus, as name -> password. Flower has its own.
      proxy_brokers:
        type: list
        elements: str
        default: []
        description: Addresses and ports of the brokers' HTTP API. The proxy offers the first reachable one to Flower on
          loopback, at O(proxy_port), without TLS.
      proxy_broker_name:
        type: str
        default: ""
        description: Name in the brokers' certificates; needed with O(proxy_brokers).
