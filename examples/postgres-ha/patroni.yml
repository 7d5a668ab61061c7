# The settings that all members share. stack.yml sets each member's name, and start-patroni sets the passwords.
scope: postgres

restapi:
  listen: 0.0.0.0:8008

# Patroni caches addresses for minutes, and a task gets a new address when it is replaced. The virtual address of the
# etcd service never changes, and leads only to healthy members.
etcd:
  host: etcd:2379
  use_proxies: true

# These settings are copied to etcd at the first start. Change them later with `patronictl edit-config`.
bootstrap:
  dcs:
    # A failover starts when the primary has not renewed its lease for `ttl` seconds.
    ttl: 15
    loop_wait: 2
    retry_timeout: 6
    # A commit is acknowledged only when the replicas that can be promoted have it, and never without a replica.
    synchronous_mode: true
    synchronous_mode_strict: true
    # Both replicas are candidates while they are up, so the one that is further ahead wins. Otherwise writes could
    # have to wait until the other replica has been rewound.
    synchronous_node_count: 2
    postgresql:
      # A former primary discards the transactions that it never acknowledged, and becomes a replica.
      use_pg_rewind: true
      # Patroni drops the replication slot of an absent member anyway, so the primary keeps a fixed amount of WAL.
      use_slots: false
      parameters:
        wal_keep_size: 1GB
        wal_receiver_timeout: 10s
        wal_sender_timeout: 10s
        wal_retrieve_retry_interval: 1s
  initdb:
    - data-checksums

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data/pgdata
  pgpass: /tmp/pgpass
  use_unix_socket: true
  authentication:
    superuser:
      username: postgres
    replication:
      username: replicator
  parameters:
    unix_socket_directories: /tmp
  pg_hba:
    - local all all trust
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
