# PostgreSQL and Prometheus. The test replaces NODE by a node that it never drains.
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  selector: {app: postgres}
  ports: [{port: 5432}]
---
apiVersion: v1
kind: Pod
metadata: {name: postgres, labels: {app: postgres}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  securityContext: {fsGroup: 65532}
  containers:
    - name: postgres
      image: tools:local
      args:
        - -ec
        - |
          echo secret >/tmp/password
          PROGRAMS/initdb --no-sync -D /tmp/data -U postgres -A scram-sha-256 --pwfile /tmp/password
          echo 'host all all all scram-sha-256' >/tmp/data/pg_hba.conf
          exec PROGRAMS/postgres -D /tmp/data -h '*' -k '' -l -c ssl_cert_file=/tls/tls.crt -c ssl_key_file=/tls/tls.key
      readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 2}
      volumeMounts: [{name: tls, mountPath: /tls}]
  volumes: [{name: tls, secret: {secretName: postgres-tls, defaultMode: 0440}}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus, namespace: monitoring}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  containers:
    - name: prometheus
      image: tools:local
      command: [prometheus, --config.file=/settings/prometheus.yml, --storage.tsdb.path=/tmp/data]
      readinessProbe: {tcpSocket: {port: 9090}, periodSeconds: 2}
      volumeMounts: [{name: settings, mountPath: /settings}]
  volumes: [{name: settings, configMap: {name: prometheus}}]
