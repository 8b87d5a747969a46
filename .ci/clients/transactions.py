"""Transactions from redis-py with default settings. Usage: transactions.py PORT"""
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

import redis

expect = TestCase()
r = redis.Redis("127.0.0.1", int(sys.argv[1]))

r.set("stock", 10)
expect.assertEqual(r.pipeline().decrby("stock", 3).get("stock").execute(), [7, b"7"])

with expect.assertRaisesRegex(redis.ResponseError, "hash tag"):
    r.pipeline().decrby("stock", 3).set("elsewhere", 1).execute()
expect.assertEqual(r.mget("stock", "elsewhere"), [b"7", None])

with r.pipeline() as pipe, expect.assertRaises(redis.WatchError):
    pipe.watch("stock")
    r.set("stock", 7)
    pipe.multi()
    pipe.delete("stock").execute()


def add_one(pipe):
    value = int(pipe.get("stock"))
    pipe.multi()
    pipe.set("stock", value + 1)


with ThreadPoolExecutor(4) as pool:
    list(pool.map(lambda _: r.transaction(add_one, "stock"), range(40)))
expect.assertEqual(r.get("stock"), b"47")

lock = r.lock("lock", timeout=600)
lock.acquire(token="mine")
lock.release()
expect.assertTrue(lock.acquire(token="mine", blocking=False))
expect.assertEqual(r.execute_command("DELIFEQ", "lock", "mine"), 1)
print("passed")
