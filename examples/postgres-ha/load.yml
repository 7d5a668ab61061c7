# The clients of the test. Each node runs one, and appends the id and time of every acknowledged commit to a file.
version: "3.9"

services:
  pgbench:
    image: postgres-ha.test/patroni:1
    command:
      - sh
      - -c
      - |
        export PGPASSWORD="$$(busybox cat /run/secrets/postgres_password)"
        while true; do
          pgbench --no-vacuum --rate 10 --time 86400 --random-seed rand --file /commit.sql > /dev/null
          busybox sleep 0.5
        done
    environment:
      PGHOST: postgres
      PGUSER: postgres
      PGCONNECT_TIMEOUT: 3
      RECORD: "/records/{{.Node.Hostname}}"
    networks: [postgres]
    configs:
      - source: commit
        target: /commit.sql
    secrets: [postgres_password]
    volumes:
      - ${RECORDS:?}:/records
    stop_signal: SIGKILL
    deploy:
      mode: global

networks:
  postgres:
    external: true

configs:
  commit:
    file: ./commit.sql

secrets:
  postgres_password:
    external: true
