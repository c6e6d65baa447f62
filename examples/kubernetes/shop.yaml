# An application behind the dns_pool of docs/discovery.md. Replace the image by yours.
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  clusterIP: None
  selector:
    app: shop
  ports:
    - port: 8080
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 4
  # An old pod stops only when the nodes know its successor: max_ttl (5) + the cache of CoreDNS (30) + 2.
  minReadySeconds: 37
  strategy:
    rollingUpdate:
      maxUnavailable: 0
  selector:
    matchLabels:
      app: shop
  template:
    metadata:
      labels:
        app: shop
    spec:
      # The grace period includes the hook. This leaves the application the usual 30 s to finish.
      terminationGracePeriodSeconds: 67
      containers:
        - name: shop
          image: registry.example.com/shop:1
          readinessProbe:
            tcpSocket:
              port: 8080
          # The pod takes clients until all nodes have seen it leave DNS. With redispatch the hook is optional.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "37"]
