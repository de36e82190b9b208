# An example: one target for each replica, at its client port + 8.
scrape_configs:
  - job_name: trimq  # alerts.yml refers to this name
    # Once the cluster has an account, /metrics needs a login: trimq account create prometheus --look
    # Brokers without accounts ignore it.
    basic_auth:
      username: prometheus
      password: replace-with-its-secret  # or password_file
    # With tls.server.mode=enforcing, also:
    # scheme: https
    # tls_config: {ca_file: /etc/trimq/ca.pem}
    static_configs:
      - targets: ["127.0.0.1:10919", "127.0.0.1:10929", "127.0.0.1:10939"]
rule_files: [alerts.yml]
