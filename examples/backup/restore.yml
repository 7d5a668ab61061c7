# Adds a job to stack.yml that overwrites the data with a backup:
#   shoal stack deploy -c stack.yml -c restore.yml shop
version: "3.9"

services:
  restore:
    image: backup.test/tools:1
    command: [restore, "${SNAPSHOT:-latest}"]
    secrets: [db_password, restic_password]
    volumes:
      - uploads:/uploads
      - ${BACKUP_DIRECTORY:?set it to the directory of the restic repository}:/repository:ro
    deploy:
      mode: replicated-job
      restart_policy:
        condition: on-failure
        max_attempts: 3

secrets:
  restic_password:
    external: true
