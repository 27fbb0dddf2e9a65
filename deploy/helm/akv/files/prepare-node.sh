#!/bin/sh
# Gives the folders that the kubelet created to the user of `akv serve`. The init container of server.yaml runs this.
#
#   prepare-node.sh UID DRIVE_FOLDER...
set -eu
owner=$1
shift

# The socket is open to every user of a pod that mounts its folder. The parents keep the node's other users out.
chmod 0700 /node/run /node/lib

# A container sees every volume as a mount point, so `akv serve` cannot tell that the node has not mounted a drive.
for folder; do
  marker=/node/lib/mounted$folder
  if [ "$(stat -c %d "$folder")" != "$(stat -c %d /node/lib)" ]; then
    mkdir -p "$marker"
  elif [ -d "$marker" ]; then
    echo "the drive of $(dirname "$folder") is no longer mounted, so the cache would fill the system's disk;" \
      "mount the drive, or remove the directory from server.drives" >&2
    exit 1
  fi
  chmod 0700 "$folder"
done

for folder in /node/run/socket /node/lib/state "$@"; do
  [ "$(stat -c %u "$folder")" = "$owner" ] || chown -R "$owner" "$folder"
done
