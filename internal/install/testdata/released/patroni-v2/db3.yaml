group: UOI32P53622TBVXYGOVZQYP7GZ
generation: 2
patroni: true
machine:
    name: db3
    address: 10.0.0.3
    node-id: 3
sha256:
    etc/patroni/bootstrap.sql: 4141f47f2a483cbf64fb9f8e2aa21089efc893fb92bc942bbf4ff454a00473b1
    etc/patroni/config.yml: ce60519c38a00d8242d83c85d29627acc883d0ce52d3ef725382b6da1b97eb26
    etc/patroni/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/patroni/etcd.crt: d95f859cb6871758233ebc9076057b9c8c19cac6cd35f58f64c3ef3ca46f28bc
    etc/patroni/etcd.key: 1bcd6742e5f8b75c7022949b7a2baffe2019b1557be4db223d7f26f2ef52c6f1
    etc/patroni/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/patroni/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/patroni/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
    etc/raftproxy/ca.crt: 8a846ac6dcd9517b36a97c9733731756c902d30aa5808d8f6bc2d2166b5898b5
    etc/raftproxy/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/raftproxy/etcd.crt: d95f859cb6871758233ebc9076057b9c8c19cac6cd35f58f64c3ef3ca46f28bc
    etc/raftproxy/etcd.key: 1bcd6742e5f8b75c7022949b7a2baffe2019b1557be4db223d7f26f2ef52c6f1
    etc/raftproxy/member-3.crt: 9110923fd0b05840c29e20094a49f5b6820517eb928bef9eff8f8a87c49b280e
    etc/raftproxy/member-3.key: 492120a10d6be81e509f6649f25d0277bba8abb9cd5dd2d6289f7aa1068f1bb4
    etc/raftproxy/raftproxy.yaml: 7098453bf0658c0242ec2cd6e0daaa5d225dcbe3d9f4a0073b2462259a3cdc56
    etc/raftproxy/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/raftproxy/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/raftproxy/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
