group: RORJ33MI3DVVIH2LADXKI4VCQD
generation: 2
patroni: true
machine:
    name: db2
    address: 10.0.0.2
    node-id: 2
sha256:
    etc/patroni/bootstrap.sql: d51846c6801ce5b12e2833e996b9b0c3d4c8f65170181f99abab0bde737b048a
    etc/patroni/config.yml: 638935a51399f2c80fd6bebb5d0add1475f22223195eb8cbacb9b9d8383484c7
    etc/patroni/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/patroni/etcd.crt: b326917a0c5f2b607cf98fed8552473234031d78cd3ca26093e1d7dfc7363e12
    etc/patroni/etcd.key: 98485ae455dc5b22a94fda39ef9ac6ea04d32e9938c464f608c277ed0b5b867f
    etc/patroni/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/patroni/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/patroni/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
    etc/raftproxy/ca.crt: 72c317bd0a7b4164a9042211a186f9240d67614fbfd074af812ae303765ccd8b
    etc/raftproxy/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/raftproxy/etcd.crt: b326917a0c5f2b607cf98fed8552473234031d78cd3ca26093e1d7dfc7363e12
    etc/raftproxy/etcd.key: 98485ae455dc5b22a94fda39ef9ac6ea04d32e9938c464f608c277ed0b5b867f
    etc/raftproxy/member-2.crt: 102ab0e54d9adba9f4cdabd24315e557dd2a618597666140077976677b9552da
    etc/raftproxy/member-2.key: 3076c8c3eb3c232bbb10255ac83f260cbddd7a13c88d5b3c0864111356d7cdfe
    etc/raftproxy/raftproxy.yaml: 30b98eba294978e93e3953917b7508d45aaad6448b390aecd610e751726346a3
    etc/raftproxy/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/raftproxy/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/raftproxy/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
