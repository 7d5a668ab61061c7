# Tests the Swarm modules of community.docker. `manager` and `worker` are socket paths, and `address` is the address of
# the manager.
- hosts: localhost
  gather_facts: false
  collections: [community.docker]
  module_defaults:
    group/community.docker.docker: { docker_host: "{{ manager }}" }
  tasks:
    - tags: make
      block:
        - docker_swarm: { advertise_addr: "{{ address }}", labels: { stage: test }, election_tick: 20 }
          register: swarm
        - docker_swarm:
            docker_host: "{{ worker }}"
            state: join
            join_token: "{{ swarm.swarm_facts.JoinTokens.Worker }}"
            remote_addrs: ["{{ address }}:2377"]
        - docker_node: { hostname: node5, labels: { disk: ssd } }
        - docker_network:
            name: back
            driver: overlay
            attachable: true
            driver_options: { encrypted: "" }
            ipam_config: [{ subnet: 192.0.2.0/24 }]
        - docker_network: { name: plain }
        - docker_network: { name: fixed, ipam_config: [{ subnet: 172.29.5.0/24 }] }
        - docker_container:
            name: single
            image: "web:1"
            stop_signal: SIGKILL
            networks: [{ name: fixed, ipv4_address: 172.29.5.9 }, { name: plain, aliases: [one] }]
        - docker_secret: { name: key, data: sesame }
        - docker_config: { name: conf, data: listen 80 }
        - docker_swarm_service: { name: agent, image: "web:1", mode: global, stop_signal: SIGKILL }
        - docker_swarm_service:
            name: app
            image: "web:1"
            replicas: 2
            labels: { shoal.writers: many }
            env: { A: b }
            hosts: { db: 192.0.2.9 }
            networks: [{ name: back, aliases: [www] }]
            publish: [{ published_port: 8080, target_port: 80 }]
            secrets: [{ secret_name: key }]
            configs: [{ config_name: conf, filename: /conf }]
            mounts: [{ source: rows, target: /rows, type: volume }, { target: /tmp, type: tmpfs }]
            placement: { constraints: [node.labels.disk == ssd], preferences: [{ spread: node.labels.zone }] }
            limits: { cpus: 0.5, memory: 50M }
            reservations: { cpus: 0.001 }
            logging: { driver: json-file, options: { max-size: 10m } }
            healthcheck: { test: [CMD, sh, -c, "true"], interval: 1s, retries: 3 }
            restart_config: { condition: on-failure, delay: 500us, max_attempts: 3, window: 2m }
            update_config: { parallelism: 2, delay: 10s, order: start-first, max_failure_ratio: 0.3 }
            stop_grace_period: 100ms
        - docker_stack:
            name: shop
            compose: [{ version: "3.8", services: { page: { image: "web:1", stop_signal: SIGKILL } } }]
        - docker_swarm_info: { nodes: true, services: true, tasks: true }
          register: all
          failed_when: all.nodes | length != 2 or all.services | length != 3
        - docker_swarm_info: { docker_host: "{{ worker }}" }
          register: other
          failed_when: other.docker_swarm_manager or not other.docker_swarm_active
        - docker_node_info: { self: true }
          register: own
          failed_when: not own.nodes[0].ManagerStatus.Leader
        - docker_swarm_service_info: { name: agent }
          register: agent
          failed_when: "'Global' not in agent.service.Spec.Mode"
        - docker_stack_info:
        - docker_stack_task_info: { name: shop }
    - tags: empty
      block:
        - docker_stack: { name: shop, state: absent }
        - docker_swarm_service: { name: agent, state: absent }
        - docker_swarm_service: { name: app, state: absent }
        - docker_secret: { name: key, state: absent }
        - docker_config: { name: conf, state: absent }
        - docker_container: { name: single, state: absent }
        - docker_network: { name: plain, state: absent }
        - docker_network: { name: fixed, state: absent }
        - docker_network: { name: back, state: absent }
    - tags: part
      block:
        - docker_swarm: { docker_host: "{{ worker }}", state: absent }
        - docker_swarm: { state: absent, force: true }
