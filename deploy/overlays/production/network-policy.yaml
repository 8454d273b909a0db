# Kubernetes always lets the probes of the pod's own machine pass.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftproxy
  labels: {app.kubernetes.io/name: raftproxy}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: raftproxy}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: members}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: raftproxy}}}]
    - ports: [{port: clients}]
      from: [{podSelector: {matchLabels: {raftproxy-client: "true"}}}]
    - ports: [{port: metrics}]
      from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
