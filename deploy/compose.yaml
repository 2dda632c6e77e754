# Three nodes on one machine, for tests. Run this in the root directory of the project:
#
#   docker compose -f deploy/compose.yaml up --build
#
# The first service creates the files for TLS. To check the cluster, and to create a user:
#
#   docker compose -f deploy/compose.yaml exec quipu-1 /quipu doctor
#   docker compose -f deploy/compose.yaml exec quipu-1 /quipu user create shop --write 'orders*' > shop.token
#   docker compose -f deploy/compose.yaml cp quipu-1:/etc/quipu/tls/ca.crt .
#
# Clients in the same network use quipu-1:7401, quipu-2:7401 and quipu-3:7401. On the host, use
# localhost:7401, localhost:7402 and localhost:7403, which lead to a second listener of each node.
# Clients need ca.crt and a token.
#
# Tested with podman-compose, but with a binary that was not built on Alpine. It has no command `cp`: use `podman cp`.

x-node: &node
  image: quipu:0.2.0
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  command: ["serve"]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Longer than drain_timeout.
  stop_grace_period: 60s
  restart: on-failure
  ulimits:
    nofile: 131072
  depends_on:
    keygen:
      condition: service_completed_successfully

x-environment: &environment
  QUIPU_DATA_DIR: /var/lib/quipu
  QUIPU_LISTEN: 0.0.0.0:7401
  QUIPU_PEER_LISTEN: 0.0.0.0:7501
  QUIPU_HTTP_LISTEN: 0.0.0.0:7601
  QUIPU_SEEDS: 1@quipu-1:7501,2@quipu-2:7501,3@quipu-3:7501
  QUIPU_TLS_DIR: /etc/quipu/tls
  # For the health check, and for commands in the container.
  QUIPU_CA: /etc/quipu/tls/ca.crt
  QUIPU_TOKEN: /etc/quipu/tls/admin.token

services:
  keygen:
    image: quipu:0.2.0
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command: ["keygen", "/etc/quipu/tls"]
    healthcheck:
      disable: true
    volumes: ["tls:/etc/quipu/tls"]

  quipu-1:
    <<: *node
    hostname: quipu-1
    environment:
      <<: *environment
      QUIPU_NODE_ID: "1"
      QUIPU_ADVERTISE: quipu-1:7401
      QUIPU_PEER_ADVERTISE: quipu-1:7501
      QUIPU_LISTENERS: 0.0.0.0:7411=localhost:7401
    ports: ["127.0.0.1:7401:7411", "127.0.0.1:7601:7601"]
    volumes: ["quipu-1:/var/lib/quipu", "tls:/etc/quipu/tls"]

  quipu-2:
    <<: *node
    hostname: quipu-2
    environment:
      <<: *environment
      QUIPU_NODE_ID: "2"
      QUIPU_ADVERTISE: quipu-2:7401
      QUIPU_PEER_ADVERTISE: quipu-2:7501
      QUIPU_LISTENERS: 0.0.0.0:7411=localhost:7402
    ports: ["127.0.0.1:7402:7411", "127.0.0.1:7602:7601"]
    volumes: ["quipu-2:/var/lib/quipu", "tls:/etc/quipu/tls"]

  quipu-3:
    <<: *node
    hostname: quipu-3
    environment:
      <<: *environment
      QUIPU_NODE_ID: "3"
      QUIPU_ADVERTISE: quipu-3:7401
      QUIPU_PEER_ADVERTISE: quipu-3:7501
      QUIPU_LISTENERS: 0.0.0.0:7411=localhost:7403
    ports: ["127.0.0.1:7403:7411", "127.0.0.1:7603:7601"]
    volumes: ["quipu-3:/var/lib/quipu", "tls:/etc/quipu/tls"]

volumes:
  tls: {}
  quipu-1: {}
  quipu-2: {}
  quipu-3: {}
