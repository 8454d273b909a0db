apiVersion: v1
kind: Service
metadata:
  name: raftproxy-4
  labels: {app.kubernetes.io/name: raftproxy}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftproxy-4}
  ports:
    - {name: members, port: 7001, targetPort: members}
    - {name: metrics, port: 9001, targetPort: metrics}
---
apiVersion: v1
kind: Service
metadata:
  name: raftproxy-5
  labels: {app.kubernetes.io/name: raftproxy}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftproxy-5}
  ports:
    - {name: members, port: 7001, targetPort: members}
    - {name: metrics, port: 9001, targetPort: metrics}
