"""Uses etcd3gw, a client of the JSON gateway, at the port in the first argument. It ends with an error if a check fails."""
import sys
import threading

from etcd3gw.client import Etcd3Client


def same(got, want):
    if got != want:
        raise AssertionError("got %r, want %r" % (got, want))


client = Etcd3Client(port=int(sys.argv[1]), api_path="/v3/", timeout=60)
same(client.create("k", "1"), True)
same((client.create("k", "2"), client.replace("k", "1", "2"), client.get("k")), (False, True, [b"2"]))
same([value for value, _ in client.get_prefix("k")], [b"2"])

events, cancel = client.watch("w")
threading.Thread(target=client.put, args=("w", "x")).start()
same(next(events)["kv"]["value"], b"x")
cancel()

lease = client.lease(ttl=60)
client.put("leased", "1", lease=lease)
same((lease.keys(), lease.refresh()), ([b"leased"], 60))
same((lease.revoke(), client.get("leased")), (True, []))
with client.lock("l", ttl=60) as lock:
    same(lock.is_acquired(), True)
same((client.delete("k"), client.delete("k")), (True, False))
same(len(client.members()), 1)
print("ok")
