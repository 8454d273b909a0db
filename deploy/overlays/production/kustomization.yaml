# Requires TLS from clients, verifies PostgreSQL's certificate, and limits who can connect. See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [network-policy.yaml]
patches:
  - path: tls.yaml
