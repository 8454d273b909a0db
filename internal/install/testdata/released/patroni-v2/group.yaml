# The machines of a raftproxy group. "raftproxy init" maintains this file.
id: UOI32P53622TBVXYGOVZQYP7GZ
generation: 2
patroni: true
machines:
    - name: db1
      address: 10.0.0.1
      node-id: 1
    - name: db2
      address: 10.0.0.2
      node-id: 2
    - name: db3
      address: 10.0.0.3
      node-id: 3
    - name: db4
      address: 10.0.1.4
      node-id: 4
      added: true
