# shellcheck shell=bash
# Checks, for both installers, that no other user can modify the files that root reads, writes or executes.
#
# The rules are the same as in controlplane/base/trusted_paths.py. A failed check stores the cause and the fix
# in `distrust`. An OWNER argument is the uid of a user who is trusted in addition to root.

system_uid=$(command -p stat -c %u /) # in a user namespace, the host's root does not have uid 0
distrust=
declare -A closed_entries=() # paths that are already trusted, and need no second stat

# is_trusted_entry PATH ROLE [OWNER]: checks the owner and mode of one path component. If ROLE is `ancestor`,
# a sticky directory may be writable by other users.
is_trusted_entry() {
  local uid mode owner group writers=022
  [ -z "${closed_entries[$1]:-}" ] || return 0
  IFS=: read -r uid mode owner group < <(stat -c %u:0%a:%U:%G -- "$1")
  [ "$uid" != "$system_uid" ] || uid=0
  if [[ $uid != 0 && $uid != "${3:-}" ]]; then
    distrust="$1 belongs to the user $owner (uid $uid): chown it to root if you trust its content, or use another path"
    return 1
  fi
  if [ -L "$1" ] || [[ $2 == ancestor && -k $1 ]]; then return 0; fi
  # Allow group write access for a user's private group, and for /var/log, whose group on Ubuntu is syslog.
  if [[ ($uid != 0 && $owner == "$group") || $1:$group == /var/log:syslog ]]; then writers=002; fi
  if ((mode & writers)); then
    distrust="other users can write to $1: run chmod go-w on it if you trust its content, or use another path"
    return 1
  fi
  ((uid)) || closed_entries[$1]=1
}

# is_trusted PATH [OWNER [LAST_OWNER]]: checks every existing component of PATH, following symbolic links.
# LAST_OWNER is trusted as the owner of the final component only. The check always succeeds if the caller is
# not root.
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

# is_trusted_tree DIR: like is_trusted, but also checks everything in the directory and the targets of its
# links.
is_trusted_tree() {
  local path
  is_trusted "$1" || return 1
  [[ $EUID == 0 && -d $1 ]] || return 0
  # Skip .lock files: uv leaves a world-writable lock file, whose content is never read.
  while IFS= read -r -d '' path; do
    is_trusted "$path" || return 1
  done < <(find "$1/" ! \( -name .lock -type f -uid 0 \) \( ! -uid 0 -o -type l -o -perm /022 \) -print0)
}

# accept_clone CLONE PATH: if PATH is inside CLONE, trusts CLONE and its ancestors until the shell or subshell
# exits. Root is running this script from CLONE, and so already trusts every user who can modify those
# directories.
accept_clone() {
  local directory=$1
  [[ $2 == "$1"/* ]] || return 0
  while [ -n "$directory" ]; do
    closed_entries[$directory]=1
    directory=${directory%/*}
  done
}

# Removes untrusted directories from PATH, TMPDIR and Python's import path, so that root neither runs another
# user's code nor puts temporary files in another user's directory.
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
