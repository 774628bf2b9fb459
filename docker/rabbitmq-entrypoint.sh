#!/bin/sh
# Entry point of the RabbitMQ-compatible image. As with RabbitMQ's image, the container starts as
# root, because Docker creates missing mount directories as root. Commands that start with `rabbitmq`
# switch to that user. Other commands, and all commands if `user:` is set, run unchanged.
set -eu

# A link on the way to a folder, which could lead root out of the volume.
has_link() {
    case $1 in
        /*) path=$1 ;;
        *) path=$PWD/$1 ;;
    esac
    while [ -n "$path" ]; do
        [ ! -L "$path" ] || return 0
        path=${path%/*}
    done
    return 1
}

# Warren's folder alone changes hands: a RabbitMQ's data beside it stays fit for going back.
hand_over() {
    data=$(gosu rabbitmq rabbitmq-server --print-data-dir) || return
    base=$(dirname "$data")
    if has_link "$data"; then
        echo "$0: owners are left as they are: there is a symbolic link in $data" >&2
        return
    fi
    [ -d "$data" ] || { mkdir -p "$data" && chmod 0700 "$data"; } || return
    find "$data" ! -user rabbitmq -exec chown -h rabbitmq:rabbitmq {} +
    # The folders above it, without their contents, and only where they bar the way.
    for above in /var/lib/rabbitmq "$base"; do
        if [ -d "$above" ] && ! has_link "$above" && ! gosu rabbitmq test -x "$above"; then
            chown -h rabbitmq "$above"
        fi
    done
}

if [ "$(id -u)" = 0 ]; then
    case ${1-} in
        rabbitmq-server)
            # A failure is the node's to report: it knows whether it can do without.
            hand_over || true
            exec gosu rabbitmq "$@"
            ;;
        rabbitmq*) exec gosu rabbitmq "$@" ;;
    esac
fi
exec "$@"
