# Three nodes. Set CLUSTER_SECRET and CLIENT_PASSWORD, then: docker compose -f net/packaging/compose.yaml up --wait
# To add a node, copy node3 and its volume, and leave the list after --join as it is. node1 founds the cluster only when all three
# nodes of that list have none.
name: quorate

x-node: &node
  # node1 builds it. Services that build one tag at once can fail.
  image: quorate
  pull_policy: never
  restart: unless-stopped
  # A clean stop hands over the leaderships and finishes the log.
  stop_grace_period: 2m
  mem_limit: 1g
  environment:
    # The last writes of a crashed node. Each service mounts the host's /dev/shm there, because a container's own ends with it, and
    # a tmpfs volume with its last container. Another tmpfs of the host serves as well, if user 7400 may write to it.
    QUORATE_NODE__RING_DIR: /dev/shm
    QUORATE_CLUSTER__SECRET: ${CLUSTER_SECRET:?}
    QUORATE_SECURITY__REQUIREPASS: ${CLIENT_PASSWORD:?}
    # For `docker compose exec node1 quorate status`.
    QUORATE_PASSWORD: ${CLIENT_PASSWORD:?}
  healthcheck:
    test: [CMD, curl, -fsS, "http://127.0.0.1:7700/readyz"]
    interval: 5s
    start_period: 1m

services:
  node1:
    <<: *node
    build: {context: ../.., dockerfile: net/packaging/Containerfile}
    command: [start, --advertise, node1, --join, "node1:7600,node2:7600,node3:7600"]
    volumes: ["node1:/var/lib/quorate", "/dev/shm:/dev/shm"]
    # For standalone clients. Cluster clients must resolve the nodes' names, so run them in this network.
    ports: ["127.0.0.1:7400:7400"]
  node2:
    <<: *node
    command: [start, --advertise, node2, --join, "node1:7600,node2:7600,node3:7600"]
    volumes: ["node2:/var/lib/quorate", "/dev/shm:/dev/shm"]
  node3:
    <<: *node
    command: [start, --advertise, node3, --join, "node1:7600,node2:7600,node3:7600"]
    volumes: ["node3:/var/lib/quorate", "/dev/shm:/dev/shm"]

volumes:
  node1:
  node2:
  node3:
