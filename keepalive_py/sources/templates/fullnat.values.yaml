# FULLNAT: each node connects to the real servers from local addresses of its own.
method: FNAT
redispatch: true
nodes:
  lb1: {local_addresses: [10.200.1.1-10.200.1.4]}
  lb2: {local_addresses: [10.200.2.1-10.200.2.4, 10.200.2.9]}
services:
  - name: web
    vip: 203.0.113.10
    port: 443
    check: {kind: https, interval: 2, timeout: 15}  # so long that a slow pool does not empty
    servers:
      - {address: 10.2.0.11}
      - {address: 10.2.0.12}
