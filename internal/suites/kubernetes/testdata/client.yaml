# A client that opens a new session for each key, and prints a line for each. The test replaces the words in capitals.
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {raftproxy-client: "true"}}
spec:
  nodeName: NODE
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: tools:local
      args:
        - -c
        - |
          while sleep 0.3; do
            key=NAME/$((n += 1))
            if said=$(PROGRAMS/psql -X "CONNECTION user=postgres password=secret" -v ON_ERROR_STOP=1 \
              -c "SELECT raftable('$key', 'v')" -c 'SELECT count(*) FROM pg_database' 2>&1)
            then echo ok $key
            else echo failed $key $said
            fi
          done
      volumeMounts: [{name: ca, mountPath: /etc/raftproxy-ca}]
  volumes: [{name: ca, configMap: {name: raftproxy-ca}}]
