services:
  dump:
    image: backup.test/db:1
    command:
      - sh
      - -ec
      - |
        PGPASSWORD=$$(cat /run/secrets/db_password) pg_dump --format custom --file /dumps/new
        mv /dumps/new /dumps/last
    environment: { PGHOST: db, PGUSER: shop }
    secrets: [db_password]
    volumes: ["dumps:/dumps"]
    deploy:
      mode: replicated-job
      labels: { shoal.schedule: "0 2 * * *" }

volumes:
  dumps:
