group: RORJ33MI3DVVIH2LADXKI4VCQD
generation: 2
patroni: true
machine:
    name: db1
    address: 10.0.0.1
    node-id: 1
sha256:
    etc/patroni/bootstrap.sql: d51846c6801ce5b12e2833e996b9b0c3d4c8f65170181f99abab0bde737b048a
    etc/patroni/config.yml: 7ea0c95a3011289ab79479ce45d42ff78cb3af860237484508926e363a9ee7f9
    etc/patroni/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/patroni/etcd.crt: b101c3d7910daf2c78993b7f0dd979bf0019e7e9b7eaed5a52a02367c1b7221b
    etc/patroni/etcd.key: fe467674c98f1f10357f1ba086494d153c822f56134d7ce6dcce3cf4a6f3072b
    etc/patroni/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/patroni/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/patroni/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
    etc/raftproxy/ca.crt: 72c317bd0a7b4164a9042211a186f9240d67614fbfd074af812ae303765ccd8b
    etc/raftproxy/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/raftproxy/etcd.crt: b101c3d7910daf2c78993b7f0dd979bf0019e7e9b7eaed5a52a02367c1b7221b
    etc/raftproxy/etcd.key: fe467674c98f1f10357f1ba086494d153c822f56134d7ce6dcce3cf4a6f3072b
    etc/raftproxy/member-1.crt: 90d09e6598fcc682a81dac0c0e2b2026793bbf09be78ffddd78d79e9aea9bcc6
    etc/raftproxy/member-1.key: 312f235371d6ed295074eb21ac0c0ee668dc77522ce60c0676fca5ef65e775a8
    etc/raftproxy/raftproxy.yaml: f7ad68060cd07ed24695fa6aa13aba17efc678848327229844b86ccf6f7d3096
    etc/raftproxy/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/raftproxy/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/raftproxy/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
