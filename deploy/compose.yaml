# Three nodes on one machine: docker compose -f deploy/compose.yaml up --build
# The first time: docker compose -f deploy/compose.yaml exec n1 statehousectl cluster init
# `certs` creates certificates in a volume, and renews them on every `up`. To add an agent,
# give its service that volume and STATEHOUSE_CREDENTIALS as below. Clients on the host use the
# published ports. For that, and to restore a backup, see docs/operations.md#containers.
x-image: &image
  build: {context: .., dockerfile: deploy/Dockerfile}
x-node: &node
  <<: *image
  # A node exits with 0 when its host shuts down, so on-failure would leave it stopped.
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on: {certs: {condition: service_completed_successfully}}
x-cluster: &cluster
  STATEHOUSE_PEERS: n1=n1:51051,n2=n2:51051,n3=n3:51051
  STATEHOUSE_CREDENTIALS: /etc/statehouse/certs/admin.toml

services:
  certs:
    <<: *image
    command:
      - sh
      - -c
      - |
        cd /etc/statehouse
        if test -d certs; then exec statehousectl cert renew; fi
        statehousectl cert init n1=n1,localhost n2=n2,localhost n3=n3,localhost
    volumes: ["certs:/etc/statehouse"]
  n1:
    <<: *node
    environment:
      <<: *cluster
      STATEHOUSE_NAME: n1
      STATEHOUSE_ADVERTISE: n1:50051
      STATEHOUSE_CERTS_DIR: /etc/statehouse/certs/n1
    ports: ["127.0.0.1:50051:50051"]
    volumes: ["n1:/var/lib/statehouse", "certs:/etc/statehouse:ro"]
  n2:
    <<: *node
    environment:
      <<: *cluster
      STATEHOUSE_NAME: n2
      STATEHOUSE_ADVERTISE: n2:50051
      STATEHOUSE_CERTS_DIR: /etc/statehouse/certs/n2
    ports: ["127.0.0.1:50052:50051"]
    volumes: ["n2:/var/lib/statehouse", "certs:/etc/statehouse:ro"]
  n3:
    <<: *node
    environment:
      <<: *cluster
      STATEHOUSE_NAME: n3
      STATEHOUSE_ADVERTISE: n3:50051
      STATEHOUSE_CERTS_DIR: /etc/statehouse/certs/n3
    ports: ["127.0.0.1:50053:50051"]
    volumes: ["n3:/var/lib/statehouse", "certs:/etc/statehouse:ro"]

volumes: {n1: , n2: , n3: , certs: }
