# A PostgreSQL database. See README.md.
services:
  db:
    image: backup.test/db:1
    secrets: [db_password]
    volumes:
      - data:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, shop]
      interval: 10s
      start_period: 2m
      start_interval: 1s

volumes:
  data:

secrets:
  db_password:
    external: true
