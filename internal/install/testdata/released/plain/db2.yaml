group: 54EK5IYFS2VI347X3G6MODKNSR
generation: 2
patroni: false
machine:
    name: db2
    address: 10.0.0.2
    node-id: 2
sha256:
    etc/raftproxy/ca.crt: 2f596bb5fc2a4615ee2608b7108aa01ea73e97dca6288e12093a999a3610668b
    etc/raftproxy/member-2.crt: 32e87e511488cf043c33b2a665e759178dcef7d374bf8c3a53b455fa4fefdff7
    etc/raftproxy/member-2.key: e6154d6024f6c352fafbe2cbbd52ca81e34a86b5bbd8fde0427a5a14bef6078a
    etc/raftproxy/raftproxy.yaml: 17f26f00f766842357496a10f700acea8e927c3a9c1744a9aace313f4ec1c7d0
