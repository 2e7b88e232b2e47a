# Three nodes on one machine. In the root of the repository:
#   cluster init --nodes a=a,b=b,c=c --host 127.0.0.1 --host localhost --gateway prod
#   mkdir -m 755 prod/hooks.d
#   sudo chown -R 10001:10001 prod/a prod/b prod/c
#   docker compose -f configs/deploy/compose.yaml up --detach --wait
# Set INIT_DIR to the absolute path if the files of `cluster init` are elsewhere.
name: tremula

# No node depends on another's health: a node is healthy only once the cluster has formed.
x-node: &node
  image: tremula
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 80s
  read_only: true
  environment: { TREMULA__HOOKS__DIRECTORY: /etc/tremula-hooks }
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  a:
    <<: *node
    build:
      context: ../..
      dockerfile: configs/deploy/Dockerfile
      args: { HOOK_PACKAGES: "${HOOK_PACKAGES:-}" }
    ports: ["127.0.0.1:7470:7470", "127.0.0.1:7473:7473"]
    volumes:
      - "${INIT_DIR:-../../prod}/a:/etc/tremula:ro"
      - "${INIT_DIR:-../../prod}/hooks.d:/etc/tremula-hooks:ro"
      - "data-a:/var/lib/tremula"
  b:
    <<: *node
    ports: ["127.0.0.1:7480:7470", "127.0.0.1:7483:7473"]
    volumes:
      - "${INIT_DIR:-../../prod}/b:/etc/tremula:ro"
      - "${INIT_DIR:-../../prod}/hooks.d:/etc/tremula-hooks:ro"
      - "data-b:/var/lib/tremula"
  c:
    <<: *node
    ports: ["127.0.0.1:7490:7470", "127.0.0.1:7493:7473"]
    volumes:
      - "${INIT_DIR:-../../prod}/c:/etc/tremula:ro"
      - "${INIT_DIR:-../../prod}/hooks.d:/etc/tremula-hooks:ro"
      - "data-c:/var/lib/tremula"

volumes:
  data-a:
  data-b:
  data-c:
