"""redis-py's cluster client pipelines increments while a group is split, moved and merged. The argument is a RESP port."""

import json
import sys
import time

import redis

PORT = int(sys.argv[1])
operator = redis.Redis(port=PORT)
client = redis.RedisCluster(host="127.0.0.1", port=PORT)
# Slots 0 to 255 are the first of 64 partitions.
KEYS = [key for key in map("k{}".format, range(4000)) if client.keyslot(key) < 256]
rounds = 0


def count() -> None:
    global rounds
    rounds += 1
    pipeline = client.pipeline()
    for key in KEYS:
        pipeline.incr(key)
    assert pipeline.execute() == [rounds] * len(KEYS)


def leaders() -> dict[int, int]:
    groups = json.loads(operator.execute_command("PARTITION", "MAP", "JSON"))
    return {group["group"]: group["leader"] for group in groups if group["partition"] == 0}


def order(words: str, is_done) -> None:
    """Repeats the order until it has its effect: a busy machine may cancel it."""
    deadline = time.monotonic() + 30
    while not is_done(leaders()):
        assert time.monotonic() < deadline, words
        try:
            operator.execute_command("PARTITION", *words.split())
        except redis.ResponseError:
            pass
        count()
    # With the map that it had, and then with the new one.
    count()
    client.nodes_manager.initialize()
    count()
    assert client.dbsize(target_nodes=client.PRIMARIES) == len(KEYS)
    assert sorted(client.scan_iter()) == sorted(key.encode() for key in KEYS)


operator.execute_command("PARTITION", "PAUSE")
order("SPLIT 0", lambda groups: 128 in groups)
order("MOVE 128 LEADER 3", lambda groups: groups[128] == 3)
order("MERGE 64 128", lambda groups: 192 in groups)
print(rounds, "rounds, no error")
