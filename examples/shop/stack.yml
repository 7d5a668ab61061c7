# The stack of docs/guides/tutorial.md. Create the secret db_password first, then run:
#   shoal stack deploy -c stack.yml shop
version: "3.9"

services:
  proxy:
    image: shop.test/proxy:1
    ports: ["8080:80"]
    networks: [frontend]
    configs:
      - source: nginx
        target: /etc/nginx/nginx.conf
    deploy:
      replicas: 2

  web:
    image: shop.test/web:${WEB_VERSION:-1}
    networks: [frontend, backend]
    secrets: [db_password]
    healthcheck:
      test: [CMD, busybox, wget, -q, -O, /dev/null, "http://127.0.0.1:8000/"]
      interval: 5s
      start_period: 1m
    deploy:
      replicas: 3
      update_config:
        order: start-first
        failure_action: rollback

  db:
    image: shop.test/db:1
    networks: [backend]
    secrets: [db_password]
    volumes:
      - data:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, shop]
      interval: 10s
      start_period: 2m

networks:
  frontend:
  backend:
    internal: true

volumes:
  data:

configs:
  nginx:
    file: ./nginx.conf

secrets:
  db_password:
    external: true
