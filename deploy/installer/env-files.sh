# shellcheck shell=bash
# The part of install-awide-cluster.sh that reads and changes files in the format of systemd's EnvironmentFile=.

# A sed script that appends the further lines of an assignment, which follow a backslash or an open quote.
readonly join_lines=':join
/^\s*[^#;[:space:]]/ {
  /\\\r?$|^\s*\w+\s*=\s*("[^"]*|\x27[^\x27]*)$/ { $! { N; b join } }
}'
readonly byte_order_mark='\xef\xbb\xbf'

# env_value FILE NAME: prints the last value of NAME on one line, or nothing if NAME is not set.
env_value() {
  [ -r "$1" ] || return 0
  LC_ALL=C sed -nE -e "$join_lines" -e "s/^\s*(export\s+)?$2\s*=\s*//; T" \
    -e 's/\\\r?\n//g; s/\r?\n/ /g; s/\s+$//; s/^(["\x27])(.*)\1$/\2/; p' "$1" | tail -n 1
}

# put_setting FILE NAME VALUE: sets one variable, and keeps the rest of the file.
put_setting() {
  mkdir -p "$(dirname "$1")"
  # The last sed expression adds a newline if the file does not end with one.
  [ ! -e "$1" ] || LC_ALL=C sed -i -E -e "$join_lines" -e "/^\s*(export\s+)?$2\s*=/d" -e "\$a\\" "$1"
  echo "$2=$3" >>"$1"
}

# refuse_line FILE PATTERN PROBLEM: fails at the first line that matches PATTERN.
refuse_line() {
  local number
  number=$(LC_ALL=C sed -nE "/$2/ { =; q }" "$1")
  [ -z "$number" ] || fail 2 "$1:$number: $3"
}

# check_env_file FILE [allow_export]: refuses the lines that systemd would not read as their author means them.
check_env_file() {
  [ -r "$1" ] || return 0
  refuse_line "$1" '\x00' "the file is not UTF-8 text: save it as UTF-8"
  refuse_line "$1" "^$byte_order_mark\s*\w" "systemd ignores a setting after a byte order mark: save the file without the mark"
  refuse_line "$1" '^\s*(export\s+)?\w+\s*=(\s*"[^"]*"\s*|\s*\x27[^\x27]*\x27\s*|[^"\x27]*\s|)#' \
    "systemd reads this comment as part of the value: move it to its own line"
  [ -n "${2:-}" ] || refuse_line "$1" '^\s*export\s' "systemd ignores a line that starts with export: remove that word"
}
