#!/bin/sh
# Prints the commit of these sources, for the builds of akv-server and akv-client. It is in the client's folder
# because the client builds without the rest of the repository.
#
# AKV_COMMIT names the commit of a copy that has neither .git nor comes from `git archive`.
cd "$(dirname "$0")" || exit 1
# shellcheck disable=SC2016  # `git archive` replaces it, as .gitattributes asks
archived='$Format:%H$'

if [ -n "${AKV_COMMIT:-}" ]; then
  echo "$AKV_COMMIT" | grep -xE '[0-9A-Za-z-]{1,40}' ||
    { echo "AKV_COMMIT is '$AKV_COMMIT'; set it to the hash of a commit" >&2 && exit 1; }
elif [ "${archived#?Format}" = "$archived" ]; then
  printf '%.12s\n' "$archived"
# A copy may lie inside some other repository.
elif git cat-file -e HEAD:integration/commit.sh 2>/dev/null; then
  changes=$(git --no-optional-locks status --porcelain --untracked-files=no)
  printf '%.12s%s\n' "$(git rev-parse HEAD)" "${changes:+-dirty}"
else
  echo unknown
fi
