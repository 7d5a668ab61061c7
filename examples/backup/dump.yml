# Adds a nightly backup to stack.yml:
#   shoal stack deploy -c stack.yml -c backup.yml shop
version: "3.9"

services:
  backup:
    image: backup.test/tools:1
    command: [back-up]
    secrets: [db_password, restic_password]
    volumes:
      - uploads:/uploads:ro
      - ${BACKUP_DIRECTORY:?set it to the directory of the restic repository}:/repository
    deploy:
      mode: replicated-job
      labels:
        shoal.schedule: "30 2 * * *"
        shoal.schedule.timezone: UTC
        shoal.schedule.overlap: skip
      restart_policy:
        condition: on-failure
        delay: 1m
        max_attempts: 3

secrets:
  restic_password:
    external: true
