# The service that `scripts/demo` simulates if it cannot start real nodes.
name: demo
services:
  web:
    image: whoami
    deploy:
      replicas: 3
