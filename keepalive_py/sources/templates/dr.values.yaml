# Direct routing: real servers hold the VIP on their loopback and answer the client themselves.
method: DR
move_flows: true  # otherwise flows of UDP stay with a server that has failed
services:
  - name: web
    vip: 203.0.113.10
    port: 443
    persistence: 300
    check: {kind: https, path: /health, status: 200-299, interval: 3, timeout: 2}
    lines: [depool_threshold 50%]  # a slow pool does not empty
    servers:
      - {address: 10.0.0.11, weight: 2}
      - {address: 10.0.0.12}
  - name: dns
    vip: 203.0.113.53
    port: 53
    protocol: UDP
    scheduler: rr
    check: {kind: dns, host: example.org}
    servers:
      - {address: 10.0.0.21}
      - {address: 10.0.0.22}
