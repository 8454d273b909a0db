group: 54EK5IYFS2VI347X3G6MODKNSR
generation: 2
patroni: false
machine:
    name: db3
    address: 10.0.0.3
    node-id: 3
sha256:
    etc/raftproxy/ca.crt: 2f596bb5fc2a4615ee2608b7108aa01ea73e97dca6288e12093a999a3610668b
    etc/raftproxy/member-3.crt: ebf8bb2c70b8a2efbf168077e8c8b19746a98977cd909473123a0504ae23883b
    etc/raftproxy/member-3.key: f22b971eda8d9dfb24daa576dedf9413688193266967d4da18db7f903f38812b
    etc/raftproxy/raftproxy.yaml: c1ca7846d75687b22704034e19fd4602d39f1d1f600254796b35af1d8b9bd3f7
