# PostgreSQL that survives the loss of any one of three nodes. See README.md.
version: "3.9"

# Each member runs on a different node, and an update replaces one member at a time.
x-members: &members
  replicas: 3
  placement:
    max_replicas_per_node: 1
  update_config:
    parallelism: 1
    monitor: 1s

services:
  # Clients connect to postgres:5432, which leads to the current primary.
  postgres:
    image: postgres-ha.test/haproxy:1
    networks: [clients, members]
    configs:
      - source: haproxy
        target: /etc/haproxy.cfg
    healthcheck:
      test: [HTTP, "8404", /health]
      interval: 5s
      start_period: 1m
    deploy: *members

  db:
    image: postgres-ha.test/patroni:1
    hostname: "db-{{.Task.Slot}}"
    # As process 1, Patroni logs from its SIGCHLD handler, which can deadlock it during a promotion.
    init: true
    environment:
      PATRONI_NAME: "db-{{.Task.Slot}}"
      PATRONI_RESTAPI_CONNECT_ADDRESS: "db-{{.Task.Slot}}:8008"
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: "db-{{.Task.Slot}}:5432"
    networks: [members]
    configs:
      - source: patroni
        target: /etc/patroni.yml
    secrets: [postgres_password, patroni_password]
    volumes:
      - db:/var/lib/postgresql/data
    # A member may have to copy the whole database before PostgreSQL accepts connections.
    healthcheck:
      test: [HTTP, "8008", /health]
      interval: 5s
      retries: 24
      start_period: 1h
    stop_grace_period: 1m
    deploy: *members

  etcd:
    image: postgres-ha.test/etcd:1
    hostname: "etcd-{{.Task.Slot}}"
    environment:
      ETCD_NAME: "etcd-{{.Task.Slot}}"
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd-{{.Task.Slot}}:2380"
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd-{{.Task.Slot}}:2379"
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      # Patroni reaches the v3 API through a JSON gateway, which Debian 12's etcd does not serve.
      ETCD_ENABLE_V2: "true"
      # A member that returns must not force an election.
      ETCD_PRE_VOTE: "true"
    networks: [members]
    volumes:
      - etcd:/var/lib/etcd
    # This check needs a quorum, so it passes only after the members have found each other.
    healthcheck:
      test: [HTTP, "2379", /health]
      interval: 5s
      retries: 24
      start_period: 10m
    deploy: *members

networks:
  clients:
    name: postgres
  members:
    internal: true

volumes:
  db:
    name: "pg-db-{{.Task.Slot}}"
  etcd:
    name: "pg-etcd-{{.Task.Slot}}"

configs:
  haproxy:
    file: ./haproxy.cfg
  patroni:
    file: ./patroni.yml

secrets:
  postgres_password:
    external: true
  patroni_password:
    external: true
