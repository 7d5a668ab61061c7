# An application with two kinds of data: a database, and a volume of files. See README.md.
version: "3.9"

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

  files:
    image: backup.test/tools:1
    command: [busybox, httpd, -f, -p, "8000", -h, /uploads]
    init: true
    volumes:
      - uploads:/uploads

volumes:
  data:
  uploads:

secrets:
  db_password:
    external: true
