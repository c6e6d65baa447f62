# A static pod: copy this file to /etc/kubernetes/manifests on each node, and enter the tag of your image.
# docs/install.md says what else needs more rights.
apiVersion: v1
kind: Pod
metadata:
  name: keepalive-py
  namespace: kube-system
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  containers:
    - name: keepalive-py
      image: localhost/keepalive-py:VERSION
      imagePullPolicy: IfNotPresent
      args: [--dont-fork, --log-console, --no-syslog, --watch, --state-directory=/var/lib/keepalive_py]
      securityContext:
        readOnlyRootFilesystem: true
        allowPrivilegeEscalation: false
        seccompProfile: {type: RuntimeDefault}
        capabilities:
          drop: [ALL]
          add: [NET_ADMIN, NET_RAW]
      # The daemon answers. A failed server or a lost election is no reason for a restart.
      livenessProbe:
        exec:
          command: [keepalive-ctl, version]
        initialDelaySeconds: 15
        periodSeconds: 30
        timeoutSeconds: 20
      resources:
        requests: {cpu: 50m, memory: 96Mi}
      volumeMounts:
        - {name: configuration, mountPath: /etc/keepalived, readOnly: true}
        - {name: state, mountPath: /var/lib/keepalive_py}
        - {name: run, mountPath: /run}
        - {name: tmp, mountPath: /tmp}
        - {name: authorities, mountPath: /etc/pki/tls/cert.pem, readOnly: true}
  volumes:
    - {name: configuration, hostPath: {path: /etc/keepalived, type: Directory}}
    - {name: state, hostPath: {path: /var/lib/keepalive_py, type: DirectoryOrCreate}}
    - {name: run, emptyDir: {medium: Memory}}
    - {name: tmp, emptyDir: {medium: Memory}}
    # On RHEL: /etc/pki/tls/cert.pem
    - {name: authorities, hostPath: {path: /etc/ssl/certs/ca-certificates.crt, type: File}}
