# docker compose up -d (or podman-compose): the node of one host. On several hosts, the same file on
# each; they find each other by multicast DNS, or name one of them in EAGLE_NODE_JOIN.
# Open port 14301, TCP and UDP, between the hosts.
# The container's user cannot open port 32, so runtimes need a port that any user of the host can take
# while the node is down (docs/threat-model.md): eagle-node mirror install --proxy http://127.0.0.1:14302
#   docker load -i eagle-node.oci.tar
services:
  eagle-node:
    image: eagle-node:0.3.0
    command: ["run", "--role", "auto"]
    # The runtime reaches it on the host's loopback, other nodes at the host's address.
    network_mode: host
    restart: unless-stopped
    stop_grace_period: 30s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ulimits:
      nofile: 1048576
    environment:
      EAGLE_NODE_CACHE_SIZE: 50GiB
      EAGLE_NODE_JOIN: ${EAGLE_NODE_JOIN:-mdns}
    volumes:
      - data:/var/lib/eagle-node
    tmpfs: [/tmp]

volumes:
  data: {}
