# The stack that `shoal-simulations sequences` runs. With this file, you can type a failed sequence on real nodes.
# `src/sequences/shop.rs` defines the same services for the simulator.
#
# The tag of an image says how it behaves: 2-crashing exits at once, 2-flaky does so only the first time in each
# service, and 2-unhealthy never passes its health check, whose start period is an hour.
# The image `queue` has a VOLUME, and writes to it. The service `cache` never touches its volume.
# Every node has the directory /srv/wiki on its own disk.
x-placement: &placement
  constraints: ["${CONSTRAINT:-node.platform.os==linux}"]

services:
  web:
    image: app:${RELEASE}
    secrets: [password]
    configs: [site]
    deploy:
      replicas: 3
      placement: *placement
      update_config: { order: start-first, failure_action: rollback }
      rollback_config: { order: start-first }
  cache:
    image: app:${RELEASE}
    volumes: [/data]
    deploy:
      placement: *placement
      update_config: { failure_action: rollback }
  db:
    image: app:${RELEASE}
    volumes: ["db:/shop_db"]
    deploy:
      placement: *placement
  queue:
    image: queue:${RELEASE}
    deploy:
      placement: *placement
  wiki:
    image: app:${RELEASE}
    volumes: ["/srv/wiki:/data"]
    deploy:
      placement: *placement
  writer:
    image: app:${RELEASE}
    volumes: ["writer:/shop_writer"]
    deploy:
      placement: *placement
  uploads:
    image: app:${RELEASE}
    volumes: ["uploads:/shop_uploads"]
    deploy:
      replicas: 3
      placement: *placement
  ledger:
    image: app:${RELEASE}
    volumes: ["ledger:/shop_ledger"]
    deploy:
      labels: { shoal.partition: fenced }
      placement: *placement
  agent:
    image: app:${RELEASE}
    deploy:
      mode: global
      update_config: { failure_action: continue }
  report:
    image: report:1
    deploy:
      mode: replicated-job
      labels: { shoal.schedule: "* * * * *" }
      restart_policy: { condition: on-failure }

volumes:
  db:
  writer:
    driver_opts: { type: nfs, o: addr=nas, device: ":/writer" }
  uploads:
    driver_opts: { type: nfs, o: addr=nas, device: ":/uploads" }
  ledger:
    driver_opts: { type: nfs, o: addr=nas, device: ":/ledger" }

secrets:
  password:
    external: true
    name: ${PASSWORD:-password-1}

configs:
  site:
    external: true
