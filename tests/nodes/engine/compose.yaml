# The project of the Compose tests. Each service fails unless the conditions of its dependencies were respected.
name: shop
services:
  db:
    image: box:1
    init: true
    command: [sh, -c, "sleep 0.5; exec httpd -f -h /data"]
    healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1/seed"], interval: 200ms, retries: 600 }
    networks: { back: { aliases: [store] } }
    volumes: [data:/data]
    restart: unless-stopped
  migrate:
    image: box:1
    command: [sh, -c, "cat /site/page >/data/rows"]
    volumes: [data:/data, ./site:/site:ro]
    network_mode: none
  web:
    image: box:1
    init: true
    command: [sh, -c, "wget -qO /data/rows http://store/rows && echo $$GREETING && exec httpd -f -h /data"]
    environment: { GREETING: "${GREETING:-hello}" }
    ports: ["18090:80"]
    networks: [front, back]
    volumes: [/scratch]
    secrets: [key]
    configs: [{ source: motd, target: /etc/motd }]
    depends_on:
      db: { condition: service_healthy }
      migrate: { condition: service_completed_successfully }
  worker:
    image: box:1
    networks: [front]
    deploy: { replicas: 2 }
  app:
    profiles: [development]
    build: { context: ., args: { WORD: built } }
    networks: [front]
    develop:
      watch:
        - { action: sync, path: ./site, target: /site }
        - { action: rebuild, path: ./key.txt }
networks: { front: {}, back: { internal: true } }
volumes: { data: {} }
secrets: { key: { file: ./key.txt } }
configs: { motd: { content: welcome } }
