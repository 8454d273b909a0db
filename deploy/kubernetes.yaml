# A group of three nodes for the PostgreSQL server of the Service postgres. docs/kubernetes.md describes the installation.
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
# This Service lists all pods, even those that are not ready. Clients use it as their second host.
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
# Each member has a Service, whose address outlives the pod. With the name of the pod, the other members would wait for the
# DNS cache after each restart, often for 30 s.
apiVersion: v1
kind: Service
metadata:
  name: raftproxy-1
  labels: {app.kubernetes.io/name: raftproxy}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftproxy-1}
  ports:
    - {name: members, port: 7001, targetPort: members}
    - {name: metrics, port: 9001, targetPort: metrics}
---
apiVersion: v1
kind: Service
metadata:
  name: raftproxy-2
  labels: {app.kubernetes.io/name: raftproxy}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftproxy-2}
  ports:
    - {name: members, port: 7001, targetPort: members}
    - {name: metrics, port: 9001, targetPort: metrics}
---
apiVersion: v1
kind: Service
metadata:
  name: raftproxy-3
  labels: {app.kubernetes.io/name: raftproxy}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftproxy-3}
  ports:
    - {name: members, port: 7001, targetPort: members}
    - {name: metrics, port: 9001, targetPort: metrics}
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
      # Both rules are preferences, so that a small cluster works, too. The zone is not a second spread constraint, because that
      # would disable the first constraint on machines without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector: {matchLabels: *labels}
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
            - {name: RAFTPROXY_PEERS, value: "1=raftproxy-1:7001,2=raftproxy-2:7001,3=raftproxy-3:7001"}
            - {name: RAFTPROXY_RAFT_LISTEN, value: ":7001"}
            - {name: RAFTPROXY_RAFT_TLS_CERT, value: /certs/member-$(RAFTPROXY_NODE_ID).crt}
            - {name: RAFTPROXY_RAFT_TLS_KEY, value: /certs/member-$(RAFTPROXY_NODE_ID).key}
            - {name: RAFTPROXY_RAFT_TLS_CA, value: /certs/ca.crt}
            - {name: RAFTPROXY_DATA_DIR, value: /var/lib/raftproxy/member}
            - {name: RAFTPROXY_LISTEN, value: ":6432"}
            - {name: RAFTPROXY_METRICS_LISTEN, value: ":9001"}
            - {name: RAFTPROXY_UPSTREAM, value: "postgres:5432"}
            - {name: RAFTPROXY_MEMORY_LIMIT, value: 1056MiB} # for the default quota
          ports:
            - {name: clients, containerPort: 6432}
            - {name: members, containerPort: 7001}
            - {name: metrics, containerPort: 9001}
          # When this pod has the table, Kubernetes sends it clients and replaces the next pod. From then on, the pod keeps its
          # clients even if it loses the table.
          startupProbe:
            httpGet: {port: metrics, path: /readyz}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 1000000 # a group may lack a majority for days
          readinessProbe:
            httpGet: {port: metrics, path: "/readyz?exclude=table"}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {port: metrics, path: /healthz}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # A ready pod may lack the table, so a pod only stops when the others have it. It waits at least 5 s, until the
          # Service sends it no new clients.
          lifecycle: {preStop: {exec: {command: [raftproxy, status, --spare, --stopping, --wait=10m]}}}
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
