# shellcheck shell=bash
# The part of the installers that checks that no other user can change what root reads, writes or runs.
#
# The rule is that of controlplane/base/trusted_paths.py. A check that fails leaves the cause and the fix in
# `distrust`. An OWNER is the uid of a user who is trusted besides root.

system_uid=$(command -p stat -c %u /) # in a user namespace, the real root has another number
distrust=
declare -A closed_entries=() # root's alone, and so not worth a second stat

# is_trusted_entry PATH ROLE [OWNER]: a sticky directory may be open to others if its ROLE is `ancestor`.
is_trusted_entry() {
  local uid mode owner group writers=022
  [ -z "${closed_entries[$1]:-}" ] || return 0
  IFS=: read -r uid mode owner group < <(stat -c %u:0%a:%U:%G -- "$1")
  [ "$uid" != "$system_uid" ] || uid=0
  if [[ $uid != 0 && $uid != "${3:-}" ]]; then
    distrust="$1 belongs to the user $owner (uid $uid): give it to root if you trust its content, or use another path"
    return 1
  fi
  if [ -L "$1" ] || [[ $2 == ancestor && -k $1 ]]; then return 0; fi
  # A user's own group adds nobody, and Ubuntu gives /var/log to its log daemon.
  if [[ ($uid != 0 && $owner == "$group") || $1:$group == /var/log:syslog ]]; then writers=002; fi
  if ((mode & writers)); then
    distrust="other users can write to $1: run chmod go-w on it if you trust its content, or use another path"
    return 1
  fi
  ((uid)) || closed_entries[$1]=1
}

# is_trusted PATH [OWNER [LAST_OWNER]]: checks every directory and link on the way, as far as the path exists.
# LAST_OWNER may own only what the path leads to. Only root is particular, so this is true for other users.
is_trusted() {
  local rest=$1 current='' name link_count=0 target
  ((EUID == 0)) || return 0
  [[ $rest == /* ]] || rest=$PWD/$rest
  while [[ $rest == *[!/]* ]]; do
    rest=${rest#"${rest%%[!/]*}"}
    name=${rest%%/*}
    rest=${rest#"$name"}
    if [ "$name" = . ]; then
      continue
    elif [ "$name" = .. ]; then
      current=${current%/*}
    elif [ -L "$current/$name" ]; then
      is_trusted_entry "$current/$name" link "${2:-}" || return 1
      distrust="$1 has a loop of links: remove it"
      ((++link_count <= 40)) || return 1
      target=$(readlink -- "$current/$name")
      [[ $target != /* ]] || current=
      rest=$target$rest
    elif [ ! -e "$current/$name" ]; then
      is_trusted_entry "${current:-/}" last "${2:-}" && return 0
      distrust="another user could create $current/$name first: create it as root, or use another path"
      return 1
    else
      current+=/$name
      [[ $rest != *[!/]* ]] || is_trusted_entry "$current" ancestor "${2:-}" || return 1
    fi
  done
  is_trusted_entry "${current:-/}" last "${3:-${2:-}}"
}

# is_trusted_tree DIR: also checks all that is in a directory, and where its links lead.
is_trusted_tree() {
  local path
  is_trusted "$1" || return 1
  [[ $EUID == 0 && -d $1 ]] || return 0
  # uv leaves a lock file that is open to all, and that nothing reads.
  while IFS= read -r -d '' path; do
    is_trusted "$path" || return 1
  done < <(find "$1/" ! \( -name .lock -type f -uid 0 \) \( ! -uid 0 -o -type l -o -perm /022 \) -print0)
}

# accept_clone CLONE PATH: if PATH is in the clone that is being run, whoever controls the way to the clone has
# root's trust already. It lasts until the end of the shell or subshell.
accept_clone() {
  local directory=$1
  [[ $2 == "$1"/* ]] || return 0
  while [ -n "$directory" ]; do
    closed_entries[$directory]=1
    directory=${directory%/*}
  done
}

# Keeps root from running or importing other users' programs, and from using their directory for its own files.
trust_environment() {
  local directory directories trusted=
  export PYTHONSAFEPATH=1 # Python would import from the working directory
  ((EUID == 0)) || return 0
  IFS=: read -r -a directories <<<"$PATH"
  PATH=/usr/sbin:/usr/bin:/sbin:/bin
  for directory in "${directories[@]}"; do
    if [[ $directory == /* ]] && is_trusted "$directory"; then trusted+=$directory:; fi
  done
  PATH=$trusted$PATH
  [ -z "${TMPDIR:-}" ] || is_trusted "$TMPDIR" || unset TMPDIR
}
