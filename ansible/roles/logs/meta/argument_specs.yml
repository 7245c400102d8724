---
argument_specs:
  main:
    short_description: Send logs to a collector
    description: Ships the logs of the kit's services to an OpenTelemetry collector (OTLP over HTTP). The journal is the buffer
      for entries that have not been sent yet.
    options:
      logs_collector:
        type: str
        required: true
        description: URL of the collector, without C(/v1/logs). If empty, the shipper is stopped and removed.
      logs_cluster:
        type: str
        required: true
        description: Name of the cluster, sent as C(service.namespace).
      logs_home:
        type: path
        required: true
        description: The cluster's home; C(logs) below it has all that the role writes.
      logs_user:
        type: str
        default: clusterkit-logs
        description: System user of the shipper; it may read the journal.
      logs_environment:
        type: dict
        default: {}
        no_log: true
        description: >-
          OpenTelemetry's variables C(OTEL_EXPORTER_OTLP_HEADERS) and C(OTEL_EXPORTER_OTLP_CERTIFICATE), if they are needed.
