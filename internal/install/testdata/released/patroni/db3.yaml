group: RORJ33MI3DVVIH2LADXKI4VCQD
generation: 2
patroni: true
machine:
    name: db3
    address: 10.0.0.3
    node-id: 3
sha256:
    etc/patroni/bootstrap.sql: d51846c6801ce5b12e2833e996b9b0c3d4c8f65170181f99abab0bde737b048a
    etc/patroni/config.yml: ddc2da339550e7b989518002c4488301a5852c45c60f42c4deb0d06f1cc2bf4d
    etc/patroni/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/patroni/etcd.crt: 35a5b7a55f3422eea6bbbc914239e843476cc5e977e1594f260390e8696f0ec0
    etc/patroni/etcd.key: e7e7d459c220d2caea16768b6adc353ae61dbe99bd804b5c15d5a7efd49ce62f
    etc/patroni/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/patroni/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/patroni/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
    etc/raftproxy/ca.crt: 72c317bd0a7b4164a9042211a186f9240d67614fbfd074af812ae303765ccd8b
    etc/raftproxy/etcd-ca.crt: b1467bab2a2427c7451fbb2f67c30b5b262b266eb614ff8b1e3c23ec5d12d2a4
    etc/raftproxy/etcd.crt: 35a5b7a55f3422eea6bbbc914239e843476cc5e977e1594f260390e8696f0ec0
    etc/raftproxy/etcd.key: e7e7d459c220d2caea16768b6adc353ae61dbe99bd804b5c15d5a7efd49ce62f
    etc/raftproxy/member-3.crt: 9c184ebd2a73111d734e709510562a96ba283229d56f95cbeda3ce4764a649e9
    etc/raftproxy/member-3.key: a4ea058419a65b8d1875fd1899214d4a4dcab6f06f5b13951b2d8760a7f3e429
    etc/raftproxy/raftproxy.yaml: 89fc321b042cd39b6b2b8888ad51e79fa13c2f68c7e2cdf722560359e365a3f3
    etc/raftproxy/server-ca.crt: 65fa55ee0c9b9555ee116cd28935789d5d4ebf8185e6a6b1b99ec50bb00694ad
    etc/raftproxy/server.crt: c3f653107a7c6d2532dd38020e24f95048edd180262365e1a55ef9a6bc16b25f
    etc/raftproxy/server.key: c8e00c6838f8fdd1330125fb3b7171bacca9d0c8baee2817b477114d7da18b5c
