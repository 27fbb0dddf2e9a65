# shellcheck shell=bash
# The part of install-awide-cluster.sh that reads and changes files in the format of systemd's EnvironmentFile=.

# A sed script that appends the further lines of an assignment, which follow a backslash or an open quote.
readonly join_lines=':join
/^\s*[^#;[:space:]]/ {
  /\\$|^\s*\w+\s*=\s*("[^"]*|\x27[^\x27]*)$/ { $! { N; b join } }
}'
readonly byte_order_mark='\xef\xbb\xbf'
# A sed script that turns a lone CR into CRLF, because systemd and YAML end a line at a CR and sed does not.
readonly end_lines='s/\r/\r\n/g; s/\n$//'

lines_of() { LC_ALL=C sed -E "$end_lines" "$1"; }

# has_setting FILE PATTERN: succeeds if an environment or YAML file has PATTERN outside of its comments.
# YAML may be UTF-16, whose ASCII characters remain when the NULs are deleted.
has_setting() { [ -r "$1" ] && LC_ALL=C grep -qaiE "^[^#;]*$2" <(lines_of "$1" | tr -d '\0'); }

# env_value FILE NAME: prints the last value of NAME on one line, or nothing if NAME is not set.
env_value() {
  [ -r "$1" ] || return 0
  lines_of "$1" | LC_ALL=C sed -nE -e "$join_lines" -e "s/^\s*(export\s+)?$2\s*=\s*//; T" \
    -e 's/\\\n//g; s/\r?\n/ /g; s/\s+$//; s/^(["\x27])(.*)\1$/\2/; p' | tail -n 1
}

# put_setting FILE NAME VALUE: sets one variable, and keeps the rest of the file.
put_setting() {
  mkdir -p "$(dirname "$1")"
  if [ -e "$1" ]; then
    LC_ALL=C sed -i -E "$end_lines" "$1"
    # The last sed expression adds a newline if the file does not end with one.
    LC_ALL=C sed -i -E -e "$join_lines" -e "/^\s*(export\s+)?$2\s*=/d" -e "\$a\\" "$1"
  fi
  echo "$2=$3" >>"$1"
}

# refuse_line FILE PATTERN PROBLEM: fails at the first line that matches PATTERN.
refuse_line() {
  local number
  number=$(LC_ALL=C sed -nE "/$2/ { =; q }" <(lines_of "$1"))
  [ -z "$number" ] || fail 2 "$1:$number: $3"
}

# check_env_file FILE [allow_export]: refuses the lines that systemd would not read as their author means them.
check_env_file() {
  [ -r "$1" ] || return 0
  refuse_line "$1" '\x00' "the file is not UTF-8 text: save it as UTF-8"
  # systemd rejects the whole file for an invalid byte, unless that byte is in a comment.
  local invalid drop_comments="s/^(\s*[#;].*|${byte_order_mark}[^=]*)$//"
  invalid=$(LC_ALL=C.UTF-8 grep -naxvm1 '.*' <(lines_of "$1" | LC_ALL=C sed -E "$drop_comments")) &&
    fail 2 "$1:${invalid%%:*}: the file is not UTF-8 text: save it as UTF-8"
  refuse_line "$1" '^\s*[^#;[:space:]].*\\\r$' \
    "systemd continues a line only if LF follows the backslash: save the file with LF line ends"
  refuse_line "$1" "^$byte_order_mark\s*\w" "systemd ignores a setting after a byte order mark: save the file without the mark"
  refuse_line "$1" '^\s*(export\s+)?\w+\s*=(\s*"[^"]*"\s*|\s*\x27[^\x27]*\x27\s*|[^"\x27]*\s|)#' \
    "systemd reads this comment as part of the value: move it to its own line"
  [ -n "${2:-}" ] || refuse_line "$1" '^\s*export\s' "systemd ignores a line that starts with export: remove that word"
}
