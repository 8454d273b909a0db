group: UOI32P53622TBVXYGOVZQYP7GZ
generation: 2
patroni: true
machine:
    name: db4
    address: 10.0.1.4
    node-id: 4
    added: true
sha256:
    etc/patroni/bootstrap.sql: 4141f47f2a483cbf64fb9f8e2aa21089efc893fb92bc942bbf4ff454a00473b1
    etc/patroni/config.yml: c613e307c137b7e34fcdae7416aa578965060c0052f4006b068aef28fbc8c82b
    etc/patroni/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/patroni/etcd.crt: b39f76476af84b9f1e41e5dca5b3240055318deab2de81b02288010fc0d6103c
    etc/patroni/etcd.key: 06d44f163a9099c9e1670622044ed8b1ad0b318001d41d43dfdf588dc23091f2
    etc/patroni/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/patroni/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/patroni/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
    etc/raftproxy/ca.crt: 8a846ac6dcd9517b36a97c9733731756c902d30aa5808d8f6bc2d2166b5898b5
    etc/raftproxy/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/raftproxy/etcd.crt: b39f76476af84b9f1e41e5dca5b3240055318deab2de81b02288010fc0d6103c
    etc/raftproxy/etcd.key: 06d44f163a9099c9e1670622044ed8b1ad0b318001d41d43dfdf588dc23091f2
    etc/raftproxy/member-4.crt: 8ec7177ee4cf7d8af56405d63cf486b82fa5147eb9ef503b1f0ffde7aff6cce3
    etc/raftproxy/member-4.key: 7a760cbf2e00199813e3afeab9656402687a96c079a9350436a1eabdf38e8360
    etc/raftproxy/raftproxy.yaml: 3b3141f6045992341ffd6e2208fa5fdd4375505f45d0fb33c7aef2c60fd16b80
    etc/raftproxy/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/raftproxy/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/raftproxy/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
