group: RORJ33MI3DVVIH2LADXKI4VCQD
generation: 2
patroni: true
machine:
    name: db4
    address: 10.0.1.4
    node-id: 4
    added: true
sha256:
    etc/patroni/bootstrap.sql: d51846c6801ce5b12e2833e996b9b0c3d4c8f65170181f99abab0bde737b048a
    etc/patroni/config.yml: 332510eb046f5d8e613a3f715d52d5dccea7b9aac4acf22b015ca8eac3b8d8ce
    etc/patroni/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/patroni/etcd.crt: 142d707f3447f51f0343abcc6e844ffb464835ee054fd1347649ebae4c309146
    etc/patroni/etcd.key: ebd238305b48a360506e49a1329ffb2143a60b2c9fad58ffd6ba5ed74b28ca54
    etc/patroni/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/patroni/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/patroni/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
    etc/raftproxy/ca.crt: 72c317bd0a7b4164a9042211a186f9240d67614fbfd074af812ae303765ccd8b
    etc/raftproxy/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/raftproxy/etcd.crt: 142d707f3447f51f0343abcc6e844ffb464835ee054fd1347649ebae4c309146
    etc/raftproxy/etcd.key: ebd238305b48a360506e49a1329ffb2143a60b2c9fad58ffd6ba5ed74b28ca54
    etc/raftproxy/member-4.crt: f42ee3e8b63c049f9e8941c3338d40cb560deca83eca5405889eb211020a2530
    etc/raftproxy/member-4.key: 42a1ce87e4ce552103ef122730352a5d843d2fef38a48ff50851fa0393457244
    etc/raftproxy/raftproxy.yaml: 91013025faedc30904048a243d70702d85d306665da7e2fb6804c97316ed7e7a
    etc/raftproxy/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/raftproxy/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/raftproxy/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
