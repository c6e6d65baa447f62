# NAT: the real servers' return path leads through this node.
method: NAT
services:
  - name: web
    vip: 203.0.113.10
    port: 80
    quorum: 2
    sorry: {address: 10.1.0.99, port: 8080}
    check: {kind: http, path: /health, host: www.example.org}
    servers:
      - {address: 10.1.0.11, port: 8080}
      - {address: 10.1.0.12, port: 8080}
      - {address: 10.1.0.13, port: 8080}
