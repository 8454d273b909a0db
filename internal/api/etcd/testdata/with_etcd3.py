"""Uses python-etcd3, a client with gRPC, at the port in the first argument. It ends with an error if a check fails."""
import sys
import threading

import etcd3


def same(got, want):
    if got != want:
        raise AssertionError("got %r, want %r" % (got, want))


client = etcd3.client(port=int(sys.argv[1]), timeout=60)
client.put("k", "1")
same(client.get("k")[0], b"1")
same([value for value, _ in client.get_prefix("k")], [b"1"])
txn = client.transactions
done, responses = client.transaction(
    compare=[txn.value("k") == "1", txn.version("k") > 0], success=[txn.put("k", "2"), txn.get("k")], failure=[txn.delete("k")])
same((done, responses[1][0][0]), (True, b"2"))
same((client.put_if_not_exists("k", "3"), client.replace("k", "2", "3")), (False, True))

events, cancel = client.watch_prefix("w/")
threading.Thread(target=client.put, args=("w/1", "x")).start()
same(next(events).value, b"x")
cancel()

lease = client.lease(60)
client.put("leased", "", lease=lease)
same((lease.granted_ttl, lease.keys, lease.refresh()[0].TTL), (60, [b"leased"], 60))
lease.revoke()
same(client.get("leased")[0], None)
with client.lock("l", ttl=60) as lock:
    same(lock.is_acquired(), True)
same(len(list(client.members)), 1)
same(list(client.list_alarms()), [])
print("ok")
