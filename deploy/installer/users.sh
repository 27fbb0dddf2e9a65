# shellcheck shell=bash
# The part of install-awide-cluster.sh that creates the users and groups of the files in deploy/sysusers.

readonly sysusers=/usr/lib/sysusers.d
readonly secret_group=akv-card-secret

# Prints the names of the sysusers files that this host needs.
account_files() {
  echo akv.conf
  if ((cluster)); then echo awide.conf; fi
}

# accounts TYPE: prints the lines of one type of sysusers.d(5), without the type.
accounts() {
  local file
  for file in $(account_files); do sed -n "s/^$1 //p" "$here/sysusers/$file"; done
}

# Prints NAME:COMMENT:HOME for each user.
user_entries() { accounts u | sed -E 's/ - "(.*)" ([^ ]+) .*/:\1:\2/'; }

uid_of() { id -u "$1" 2>/dev/null || echo none; }
is_member() { [[ " $(id -nG "$1" 2>/dev/null) " == *" $2 "* ]]; }

# Exits if an account or group with one of akv's names exists but is not akv's, because it would get access to
# the services' keys.
check_users() {
  local name user_home account file
  for file in $(account_files); do
    ! exists "$sysusers/$file" || is_our_file "$sysusers/$file" || refuse "$sysusers/$file"
  done
  [ -z "$root" ] || return 0
  while IFS=: read -r name _ user_home; do
    if account=$(getent passwd "$name"); then
      [[ $(cut -d: -f6 <<<"$account") == "$user_home" && $(uid_of "$name") != 0 ]] || refuse "the user $name"
    elif getent group "$name" >/dev/null; then
      refuse "the group $name"
    fi
  done < <(user_entries)
  # Accept an existing group that contains akv-serve, even with other members, whom the operator may have
  # added. Also accept an empty group, which an interrupted installation leaves behind.
  account=$(getent group $secret_group) || return 0
  [[ $account == *: ]] || is_member akv-serve $secret_group || refuse "the group $secret_group"
}

add_group() { getent group "$1" >/dev/null || act "create the group $1" groupadd --system "$1"; }
add_member() { is_member "$1" "$2" || act "add $1 to the group $2" usermod --append --groups "$2" "$1"; }

install_users() {
  local file name comment user_home group_name
  for file in $(account_files); do sync_stamped "$here/sysusers/$file" "$sysusers/$file"; done
  [ -z "$root" ] || return 0
  while read -r name _; do add_group "$name"; done < <(accounts g)
  while IFS=: read -r name comment user_home; do
    id "$name" >/dev/null 2>&1 || act "create the user $name" useradd --system --user-group --no-create-home \
      --comment "$comment" --home-dir "$user_home" --shell /usr/sbin/nologin "$name"
  done < <(user_entries)
  while read -r name group_name; do add_member "$name" "$group_name"; done < <(accounts m)
  ((cluster)) || return 0
  # On some systems, these groups own the GPU devices. They are not in the sysusers file, which would create
  # them on every system.
  for group_name in video render; do
    if getent group $group_name >/dev/null; then add_member akv-agent $group_name; fi
  done
}

# as_user UID COMMAND...: runs a command as that user. Use it for files in the user's directories, so that a
# link planted there is not followed with root's privileges.
as_user() {
  local uid=$1 && shift
  if ((uid == EUID)); then "$@"; else setpriv --reuid "$uid" --regid "$(id -g "$uid")" --clear-groups "$@"; fi
}
