# shellcheck shell=bash
# The part of install-awide-cluster.sh that creates, replaces and removes files and directories.

# sync_file SOURCE TARGET MODE: atomically replaces TARGET if it differs from SOURCE.
sync_file() {
  local source=$1 target=$root$2 mode=$3
  if [ -f "$target" ] && cmp -s "$source" "$target"; then
    say "unchanged $2"
    return
  fi
  case $2 in "$units"/*) mark_outdated "$(unit_of "$2")" ;; esac
  local verb=create
  [ ! -e "$target" ] || verb=update
  act "$verb $2" put_file "$source" "$target" "$mode"
}
put_file() {
  mkdir -p "$(dirname "$2")"
  install -T -m "$3" "$1" "$2.new"
  sync "$2.new"
  mv -fT "$2.new" "$2"
}

# sync_stamped SOURCE TARGET: like sync_file, but adds the line $stamp and makes the file world-readable.
sync_stamped() {
  local temporary
  shipped[$2]=1
  temporary=$(mktemp)
  stamped "$1" >"$temporary"
  sync_file "$temporary" "$2" 0644
  rm -f "$temporary"
}

# keep_or_create SOURCE TARGET: installs a settings file unless it exists.
keep_or_create() {
  if [ -e "$root$2" ]; then
    say "kept $2"
    return
  fi
  act "create $2" put_file "$1" "$root$2" 0640
}

link() {
  local name=$1 wanted=$2/bin/$1
  if [ "$(readlink "$root$links/$name" 2>/dev/null)" = "$wanted" ]; then
    say "unchanged $links/$name"
    return
  fi
  mark_outdated programs
  act "link $links/$name -> $wanted" put_link "$wanted" "$root$links/$name"
}
put_link() {
  mkdir -p "$(dirname "$2")"
  ln -sfn "$1" "$2"
}

list_venv() {
  mkdir -p "$root$serve_state"
  echo "$venv" >>"$root$venv_list"
  sync "$root$venv_list"
}

# Creates a directory for the cluster service's user.
directory() {
  local path=$1
  if is_our_directory "$path"; then say "unchanged $path/"; else claim "$path" 0750; fi
  if [ -z "$root" ] && ((!dry_run)) && [ "$(stat -c %U "$path/$marker")" != awide ]; then
    act "chown $path/ to awide" give_to_user "$path"
  fi
}
# give_to_user DIR: changes the owner of DIR and its content from root to awide.
#
# Each directory is changed after its content, so root never works in a directory that awide can modify. A
# file with several hard links is skipped, because it may belong to another program. The marker is rewritten
# last, so that the next run repeats an interrupted change.
give_to_user() {
  if [ "$(owner_of "$1/")" = 0 ]; then
    find "$1/" -xdev -depth -mindepth 1 ! -path "${1%/}/*lost+found*" -uid 0 \( -type d -o -links 1 \) \
      -execdir chown -h awide:awide {} +
    chown awide:awide "$1/"
  fi
  put_marker "$1" 0750
}

remove() {
  local path=$1
  if exists "$path"; then act "remove $path" rm -f "$root$path"; fi
}

say_foreign() { ! exists "$1" || say "kept $1, which akv did not create"; }

remove_file() { if is_our_file "$1"; then remove "$1"; else say_foreign "$1"; fi; }

has_mounts_below() { grep -qF " $(realpath "$root$1")/" /proc/self/mounts; }

remove_directory() {
  if ! is_our_directory "$1"; then
    ! has_entries "$1" || say_foreign "$1"
  elif ! is_trusted_directory "$1" && ! is_trusted "$root$1/$marker"; then
    # The second check accepts a sticky directory, such as the directory of the agent's certificate.
    say "kept $1, because $distrust"
  elif has_mounts_below "$1"; then
    say "kept $1, because a file system is mounted below it"
  else
    act "remove $1" empty_directory "$1"
  fi
}
remove_state() {
  if ! is_service_state "$1"; then
    say_foreign "$1"
  elif holds_drive "$1" || has_mounts_below "$1"; then
    say "kept $1, which holds a card or a file system"
  else
    act "remove $1" rm -rf --one-file-system "$root$1"
  fi
}
holds_drive() { grep -qsF -e "\"$root$1\"" -e "\"$root$1/" "$root$serve_state/drives.json"; }
# Removes akv's entries from a directory, then the marker, and then the directory if it is empty. If the path
# is a mount point or a symbolic link, the directory is emptied but stays in place.
empty_directory() {
  local name
  while IFS= read -r -d '' name; do
    if holds_drive "${1%/}/$name"; then
      say "kept $1/$name, which holds a card"
    elif is_our_entry "$1" "$name"; then
      rm -rf "${root}${1:?}/$name"
    else
      say_foreign "$1/$name"
    fi
  done < <(entries "$1")
  rm -f "$root$1/$marker"
  rmdir "$root$1" 2>/dev/null || true
}
