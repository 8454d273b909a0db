group: UOI32P53622TBVXYGOVZQYP7GZ
generation: 2
patroni: true
machine:
    name: db1
    address: 10.0.0.1
    node-id: 1
sha256:
    etc/patroni/bootstrap.sql: 4141f47f2a483cbf64fb9f8e2aa21089efc893fb92bc942bbf4ff454a00473b1
    etc/patroni/config.yml: fd8b00ad3da04ecbd0cf94eb91e7f32d6b96ab1fb7d333a6048a3f6784c3a968
    etc/patroni/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/patroni/etcd.crt: af2217ad6d27d20ed1a4719a3635f5bfc82f29ca3d108b981d796b0b4814267f
    etc/patroni/etcd.key: 748d66e93e085fcd6ff6d53875a6701ea17bbc3598ee62c86b048bb9ad900b43
    etc/patroni/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/patroni/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/patroni/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
    etc/raftproxy/ca.crt: 8a846ac6dcd9517b36a97c9733731756c902d30aa5808d8f6bc2d2166b5898b5
    etc/raftproxy/etcd-ca.crt: 65cb93d2673c4754f29ecd206c4c285a66f95c42df4c464abb06ac6f7a488732
    etc/raftproxy/etcd.crt: af2217ad6d27d20ed1a4719a3635f5bfc82f29ca3d108b981d796b0b4814267f
    etc/raftproxy/etcd.key: 748d66e93e085fcd6ff6d53875a6701ea17bbc3598ee62c86b048bb9ad900b43
    etc/raftproxy/member-1.crt: 7189032ff6ed9d10ba644e7cd1482907e3b1d4372ef89a39830f41259310fb4f
    etc/raftproxy/member-1.key: 7bbd2d8076e413d883c591c94c9c2455a515916ef2144d4af3d497a68c95b8ec
    etc/raftproxy/raftproxy.yaml: 72414383f0bd4640ab9ec8c6cba9dad0b01cfb7e316e0aea25fbfef1ec8063bf
    etc/raftproxy/server-ca.crt: 036c09314464bd53d69d1b154edd9604ea4a12d5747c17f328766a35c6f8c7a5
    etc/raftproxy/server.crt: ca3c8ae32fc0f0b88e1958c36312162a4cf6a6f036d5f51395a8e9e7aa995f52
    etc/raftproxy/server.key: ac8ce67f42e6831251ac395a0cee1530f65f9b138ab975a57c8c247d79c1cda7
