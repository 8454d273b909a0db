group: UOI32P53622TBVXYGOVZQYP7GZ
generation: 2
patroni: true
machine:
    name: db2
    address: 10.0.0.2
    node-id: 2
sha256:
    etc/patroni/bootstrap.sql: 4141f47f2a483cbf64fb9f8e2aa21089efc893fb92bc942bbf4ff454a00473b1
    etc/patroni/config.yml: 52e5c3dffd87d2c82d5a590ec2cb2a48ebe5059c09263e2f932debae2184e416
    etc/patroni/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/patroni/etcd.crt: b7381b711af367c0874eab776bd5360c5a38ef9d9d65225251b136d1291ca3d5
    etc/patroni/etcd.key: a0b4621bd53aa3f6d34734cc82bbc0a5b0d933cde886d27952b17a1cca9fadca
    etc/patroni/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/patroni/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/patroni/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
    etc/raftproxy/ca.crt: 8a846ac6dcd9517b36a97c9733731756c902d30aa5808d8f6bc2d2166b5898b5
    etc/raftproxy/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/raftproxy/etcd.crt: b7381b711af367c0874eab776bd5360c5a38ef9d9d65225251b136d1291ca3d5
    etc/raftproxy/etcd.key: a0b4621bd53aa3f6d34734cc82bbc0a5b0d933cde886d27952b17a1cca9fadca
    etc/raftproxy/member-2.crt: 754baea7c85d59c255df18b5017bcd76521b798bc944888812680d60ecbc6b30
    etc/raftproxy/member-2.key: 9a5f168f22f9b12d59dca8590076a67b12db5a32dc33ed7818cfb4ec38466989
    etc/raftproxy/raftproxy.yaml: 26185763b834dbb58a3774293632506cf109ef1fb3732b225e3cc2b869309c96
    etc/raftproxy/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/raftproxy/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/raftproxy/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
