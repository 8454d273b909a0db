apiVersion: apps/v1
kind: StatefulSet
metadata: {name: raftproxy}
spec:
  template:
    spec:
      containers:
        - name: raftproxy
          env:
            - {name: RAFTPROXY_CLIENT_TLS, value: require}
            - {name: RAFTPROXY_CLIENT_TLS_CERT, value: /tls/tls.crt}
            - {name: RAFTPROXY_CLIENT_TLS_KEY, value: /tls/tls.key}
            - {name: RAFTPROXY_UPSTREAM_TLS, value: verify-full}
            - {name: RAFTPROXY_UPSTREAM_TLS_CA, value: /postgres-ca/ca.crt}
          # These are whole directories, because Kubernetes does not update a file that is mounted with subPath.
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: postgres-ca, mountPath: /postgres-ca, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: raftproxy-tls, defaultMode: 0440}}
        - {name: postgres-ca, configMap: {name: postgres-ca}}
