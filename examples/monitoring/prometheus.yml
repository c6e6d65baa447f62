# A configuration for Prometheus, or the parts to add to yours. The role of the token can be read-only.
global:
  evaluation_interval: 15s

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

  # blackbox_exporter fetches a page through each virtual address. The page needs about 100 kB, so that it fills packets.
  # Each line makes a probe every 5 s, and five together notice a tenth of failed requests. Delete this job if you run no exporter.
  - job_name: keepalive_py_outside
    scrape_interval: 5s
    scrape_timeout: 5s  # a slower page counts as failed
    metrics_path: /probe
    params: {module: [page]}
    static_configs:
      - {labels: {probe: a}, targets: &pages ["http://192.0.2.10/probe"]}
      - {labels: {probe: b}, targets: *pages}
      - {labels: {probe: c}, targets: *pages}
      - {labels: {probe: d}, targets: *pages}
      - {labels: {probe: e}, targets: *pages}
    relabel_configs:
      - {source_labels: [__address__], target_label: __param_target}
      - {source_labels: [__address__], target_label: instance}
      - {target_label: __address__, replacement: "127.0.0.1:9115"}  # the exporter

rule_files:
  - alerts.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]
