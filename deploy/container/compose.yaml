# Three members with TLS, authentication and hourly backups. See docs/install.md.

name: raftkv

x-member: &member
  image: raftkv:0.9.0
  restart: unless-stopped
  # Holds RAFTKV_SECRET, and the credentials for S3. Compose would mount a secret file with its
  # owner and mode on the host, so the container's user could read it only if everyone could.
  env_file: raftkv.env
  environment:
    RAFTKV_CLUSTER: https://kv1:9021,https://kv2:9021,https://kv3:9021
    RAFTKV_BACKUP_TO: /var/backups/raftkv
  # A member derives its quota from this limit: 320 MiB of data for 1 GiB.
  mem_limit: 1g
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

services:
  kv1:
    <<: *member
    hostname: kv1
    container_name: raftkv-kv1
    ports: ["127.0.0.1:9121:9121"]
    volumes: ["kv1:/var/lib/raftkv", "backups:/var/backups/raftkv"]
  kv2:
    <<: *member
    hostname: kv2
    container_name: raftkv-kv2
    ports: ["127.0.0.1:9122:9121"]
    volumes: ["kv2:/var/lib/raftkv", "backups:/var/backups/raftkv"]
  kv3:
    <<: *member
    hostname: kv3
    container_name: raftkv-kv3
    ports: ["127.0.0.1:9123:9121"]
    volumes: ["kv3:/var/lib/raftkv", "backups:/var/backups/raftkv"]

# The names are explicit, because Docker and podman-compose generate different ones.
volumes:
  kv1: {name: raftkv-kv1}
  kv2: {name: raftkv-kv2}
  kv3: {name: raftkv-kv3}
  # `down --volumes` does not delete an external volume. Create it once:
  #   docker volume create raftkv-backups
  backups: {name: raftkv-backups, external: true}
