# Adds the members 4 and 5. The group must be told of them, too: see docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [services.yaml]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: raftproxy}
      spec:
        replicas: 5
        template:
          spec:
            containers:
              - name: raftproxy
                env:
                  - name: RAFTPROXY_PEERS
                    value: 1=raftproxy-1:7001,2=raftproxy-2:7001,3=raftproxy-3:7001,4=raftproxy-4:7001,5=raftproxy-5:7001
