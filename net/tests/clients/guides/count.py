# Follows the code of docs/clients.md. Counts at both keys until the input closes, then prints how often.
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

WRITERS = 4
is_over = Event()


def count(store: redis.RedisCluster, key: str, writer: int) -> list[int]:
    replies: list[int] = []
    while not is_over.is_set():
        replies.append(send(store, "REQUEST.RUN", key, "ID", f"{key}-{writer}-{len(replies)}", "DO", "INCR", key))
    return replies


with ThreadPoolExecutor(2 * WRITERS) as pool:
    stores = zip([redis.RedisCluster("127.0.0.1", 7400), cluster], sys.argv[1:])
    counters = [[pool.submit(count, store, key, writer) for writer in range(WRITERS)] for store, key in stores]
    sys.stdin.read()
    is_over.set()
for writers in counters:
    replies = sorted(reply for writer in writers for reply in writer.result())
    assert replies == list(range(1, len(replies) + 1)), "a write was lost or repeated"
    print(len(replies))
