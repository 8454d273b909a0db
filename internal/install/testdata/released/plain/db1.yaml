group: 54EK5IYFS2VI347X3G6MODKNSR
generation: 2
patroni: false
machine:
    name: db1
    address: 10.0.0.1
    node-id: 1
sha256:
    etc/raftproxy/ca.crt: 2f596bb5fc2a4615ee2608b7108aa01ea73e97dca6288e12093a999a3610668b
    etc/raftproxy/member-1.crt: 71eb5ec28700e2fa0f1ce04bba3800a6aee3e7e60c4e63e413a05fee1b2b250c
    etc/raftproxy/member-1.key: 05d5844b549236e0e292f687822a830667b60db545de624f8efd2d96cbd42f32
    etc/raftproxy/raftproxy.yaml: d13a5618d1a6e665da460ef68f5ac389e31d5b64f5e42f21b47a192dae4daeb8
