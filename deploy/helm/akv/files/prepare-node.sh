#!/bin/sh
# Makes the user of `akv serve` the owner of the folders that the kubelet created. The init container in
# server.yaml runs this script.
#
#   prepare-node.sh UID DRIVE_FOLDER...
set -eu
owner=$1
shift

# Any user in a pod that mounts the socket's folder may connect. Restrict the parent folders, so that other
# users on the node cannot reach the socket or the state.
chmod 0700 /node/run /node/lib

# In a container, every volume looks like a mount point, so `akv serve` cannot detect that the node has not
# mounted a drive. Record which folders were on a separate file system, and fail if that is no longer the
# case.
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
