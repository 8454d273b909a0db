group: 54EK5IYFS2VI347X3G6MODKNSR
generation: 2
patroni: false
machine:
    name: db4
    address: 10.0.1.4
    node-id: 4
    added: true
sha256:
    etc/raftproxy/ca.crt: 2f596bb5fc2a4615ee2608b7108aa01ea73e97dca6288e12093a999a3610668b
    etc/raftproxy/member-4.crt: 67c253bb305626852ebb0911143efff95325815f56b7502911a8c2a7ff19162e
    etc/raftproxy/member-4.key: 45b69089337391027584eee86d5a47f528891e5c99b80c66fef9859994d38e1e
    etc/raftproxy/raftproxy.yaml: d97cf2a873f485ddd30ae3ef7b45be60a03a9a98a31d27c89944f7afec53eac7
