# A group of three nodes for the PostgreSQL server of the Service postgres. docs/docker.md describes the installation.
apiVersion: v1
kind: Service
metadata:
  name: raftproxy
  labels: &labels {app.kubernetes.io/name: raftproxy}
spec:
  selector: *labels
  ports:
    - {name: postgres, port: 6432, targetPort: clients}
---
# This Service gives the members the names by which they find each other, even before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: raftproxy-members
  labels: &labels {app.kubernetes.io/name: raftproxy}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: members, port: 7001, targetPort: members}
---
# If fewer than two of the three nodes are up, writes fail.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftproxy
  labels: &labels {app.kubernetes.io/name: raftproxy}
spec:
  maxUnavailable: 1
  selector: {matchLabels: *labels}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftproxy
  labels: &labels {app.kubernetes.io/name: raftproxy}
spec:
  serviceName: raftproxy-members
  replicas: 3
  ordinals: {start: 1} # because members are numbered from 1
  podManagementPolicy: Parallel # a group begins when all members are up
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 645 # for preStop and drain-timeout
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *labels}
      containers:
        - name: raftproxy
          image: raftproxy
          args: [serve]
          env:
            - name: RAFTPROXY_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: RAFTPROXY_PEERS, value: "1=raftproxy-1.raftproxy-members:7001,2=raftproxy-2.raftproxy-members:7001,3=raftproxy-3.raftproxy-members:7001"}
            - {name: RAFTPROXY_RAFT_LISTEN, value: ":7001"}
            - {name: RAFTPROXY_RAFT_TLS_CERT, value: /certs/member-$(RAFTPROXY_NODE_ID).crt}
            - {name: RAFTPROXY_RAFT_TLS_KEY, value: /certs/member-$(RAFTPROXY_NODE_ID).key}
            - {name: RAFTPROXY_RAFT_TLS_CA, value: /certs/ca.crt}
            - {name: RAFTPROXY_DATA_DIR, value: /var/lib/raftproxy/member}
            - {name: RAFTPROXY_LISTEN, value: ":6432"}
            - {name: RAFTPROXY_UPSTREAM, value: "postgres:5432"}
            - {name: RAFTPROXY_MEMORY_LIMIT, value: 1056MiB} # for the default quota
          ports:
            - {name: clients, containerPort: 6432}
            - {name: members, containerPort: 7001}
          # Kubernetes replaces the next pod when this one has the table. After that, the pod serves PostgreSQL even without the
          # table.
          startupProbe:
            exec: {command: [raftproxy, status, --ready]}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1000000 # a group may lack a majority for days; the pod serves PostgreSQL meanwhile
          readinessProbe:
            exec: {command: [raftproxy, status, --ready, --exclude=table]}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            exec: {command: [raftproxy, status, --ready, "--exclude=table,postgres"]}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # A ready pod may lack the table, so a pod only stops when the others have it. It waits at least 5 s, until the
          # Service sends it no new clients.
          lifecycle: {preStop: {exec: {command: [raftproxy, status, --spare, --wait=10m]}}}
          resources:
            requests: {cpu: 100m, memory: 1152Mi}
            limits: {memory: 1152Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftproxy}
            - {name: table, mountPath: /dev/shm}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - {name: table, emptyDir: {medium: Memory, sizeLimit: 512Mi}}
        - {name: certs, secret: {secretName: raftproxy-members, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}
