# edgesdk beside Frigate: they share the folder /socket, so no traffic between them uses the network.
#   export TZ=$(timedatectl show --property Timezone --value)
#   RENDER=$(getent group render | cut -d: -f3) docker compose -f examples/container/compose.yaml up
# `docker compose logs edgesdk` shows the join command for other nodes, and
# `docker compose exec edgesdk edgesdk invite` prints a new one.
services:
  edgesdk:
    build:
      context: ../..
      dockerfile: examples/container/Containerfile
      # target: coral  # for a Coral; pass its device as in Containers in docs/operation/systemd-and-containers.md
    restart: unless-stopped
    # Other nodes join over the LAN with mutual TLS. All other ports listen on loopback only.
    # The web UI is http://127.0.0.1:7480
    network_mode: host
    environment:
      TZ: ${TZ:-UTC}  # the site's time zone, such as Europe/Berlin; a container does not inherit the host's
    volumes:
      - edgesdk:/data
      - socket:/socket
    devices:  # remove this if the host has no /dev/dri, or the container will not start
      - /dev/dri  # Intel GPUs; for other accelerators, see Containers in docs/operation/systemd-and-containers.md
    group_add:
      - ${RENDER:-0}  # the group that may use them
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  frigate:
    image: ${FRIGATE_IMAGE:?the image that the installation page of Frigate names}
    depends_on: [edgesdk]
    restart: unless-stopped
    shm_size: 256mb  # Frigate's frames; see its documentation for the size
    volumes:
      - socket:/socket
      - ./config:/config  # in config.yml: endpoint: "ipc:///socket/zmq_detector"
      - ./media:/media/frigate
    ports:
      - 127.0.0.1:8971:8971

volumes:
  edgesdk:
  socket:
