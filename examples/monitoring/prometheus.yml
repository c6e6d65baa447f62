# Add this to prometheus.yml. The role of the token can be read-only.
scrape_configs:
  - job_name: keepalive_py
    scrape_interval: 15s  # NoHandshakeCompletes needs 30s or less
    scheme: https
    authorization:
      credentials_file: /etc/prometheus/keepalive_py.token
    # Omit this if the system trusts the issuer of the certificate.
    tls_config:
      ca_file: /etc/prometheus/keepalive_py-ca.pem
    static_configs:
      - targets: [lb1.example.org:9443, lb2.example.org:9443]

  # The agents of real servers behind FULLNAT: the addresses of `listen` in their toa.conf.
  # Delete this job if you run no agents.
  - job_name: keepalive_py_realservers
    static_configs:
      - targets: [10.0.0.11:6604]

rule_files:
  - alerts.yml
