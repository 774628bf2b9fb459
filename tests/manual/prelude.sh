# Settings and functions for the script of every page.
set -euo pipefail
trap 'echo "$PLACE: failed: $BASH_COMMAND" >&2' ERR

# Repeats a command until it succeeds. The page's time limit ends the wait.
eventually() {
    until eval "$*" >/dev/null 2>&1; do sleep 0.1; done
}

# Waits until the server with the process ID $1 reports in the file $2 that it has started.
await_server() {
    until grep -qsE '^(ready|waiting to join)' "$2"; do
        kill -0 "$1"
        sleep 0.05
    done
}
