# For blackbox_exporter, on a machine on the clients' side. Each probe opens a new connection and reads the whole page.
modules:
  page:
    prober: http
    http:
      preferred_ip_protocol: ip4
