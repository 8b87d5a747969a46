"""Counts through the cache of redis-py, with several kinds of writes, and prints the counts: redis_py_cache.py PORT..."""

import sys

import redis
from redis.cache import CacheConfig

SET = "return redis.call('SET', KEYS[1], ARGV[1])"


def count(store: redis.Redis, kind: str) -> int:
    store.set(kind, 0)
    for _ in range(200 if kind == "plain" else 20):
        value = int(store.get(kind) or 0) + 1
        if kind == "plain":
            store.set(kind, value)
        elif kind == "several":
            store.mset({f"{{{kind}}}:other": 1, kind: value})
        elif kind == "transaction":
            store.pipeline().set(kind, value).execute()
        else:
            store.eval(SET, 1, kind, value)
    return store.incrby(kind, 0)


for port in sys.argv[1:]:
    client = redis.Redis(port=int(port), protocol=3, cache_config=CacheConfig())
    print(*(count(client, kind) for kind in ("plain", "several", "transaction", "script")))
    client.close()
