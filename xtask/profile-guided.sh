#!/usr/bin/env bash
# Builds Warren with profile-guided optimisation (decision 0184).
#
#   xtask/profile-guided.sh target/dist/warren cargo build --profile dist --package warren
#
# It runs the command twice. The first build counts its branches while it serves sample loads, and
# the second is optimised for those counts. It needs `rustup component add llvm-tools`.
set -euo pipefail

warren=${1:?usage: profile-guided.sh BINARY BUILD_COMMAND...}
shift
profdata=$(rustc --print target-libdir)/../bin/llvm-profdata
if [ ! -x "$profdata" ]; then
    echo "llvm-profdata is missing; run: rustup component add llvm-tools" >&2
    exit 1
fi

offset=2700
scratch=$(mktemp -d)
cluster=
trap 'stop_cluster || true; rm -rf "$scratch"' EXIT

start_cluster() {
    : >"$scratch/log"
    LLVM_PROFILE_FILE=$scratch/counts/%m.profraw \
        "$warren" dev --nodes "$1" --protocols mqtt,stomp,stream --port-offset $offset \
        >>"$scratch/log" 2>&1 &
    cluster=$!
    local deadline=$((SECONDS + 120))
    until grep -qx ready "$scratch/log"; do
        if ! kill -0 "$cluster" || [ $SECONDS -gt $deadline ]; then
            echo "the nodes for the sample loads did not start:" >&2
            cat "$scratch/log" >&2
            exit 1
        fi
        sleep 0.1
    done
}

# A node writes its counts only if it stops gracefully.
stop_cluster() {
    local pid=$cluster
    cluster=
    [ -z "$pid" ] || { kill "$pid" && wait "$pid"; }
}

# Its arguments are a scheme, that protocol's default port, and a load of `warren perf`.
load() {
    LLVM_PROFILE_FILE=$scratch/counts/%m.profraw \
        "$warren" perf "${@:3}" --uri "$1://127.0.0.1:$(($2 + offset))"
}

# Code that never runs here is optimised for size, so the loads use every protocol.
run_loads() {
    local short=(--time 2 --warmup 0)
    local many=(--producers 10 --consumers 10 --queues 10 --durable)
    local safe=(--persistent --ack multiple:100 --prefetch 1000)
    local backlog=(backlog --messages 100000 --durable --confirm 1000 "${safe[@]}")
    load amqp 5672 throughput "${short[@]}" --size 16
    load amqp 5672 throughput "${short[@]}"
    load amqp 5672 fanout "${short[@]}" --queues 50
    load amqp 5672 throughput "${short[@]}" "${many[@]}" "${safe[@]}" --confirm 1
    load amqp 5672 throughput "${short[@]}" "${many[@]}" "${safe[@]}" --confirm 1000
    load amqp 5672 "${backlog[@]}"
    load amqp 5672 "${backlog[@]}" --queue-arg x-queue-type=stream --stream-offset first
    load amqp 5672 users --users 5000 --gateways 50 --idle 1 --time 2 --cooldown 1
    load amqp10 5672 throughput "${short[@]}" "${many[@]}" "${safe[@]}" --confirm 500
    load stomp 61613 throughput "${short[@]}" "${many[@]}" "${safe[@]}" --confirm 500
    load mqtt 1883 throughput "${short[@]}" --size 64 --producers 100 --max-queued 50000
    load mqtt 1883 throughput "${short[@]}" "${many[@]}" --confirm 500 --max-queued 10000
    load stream 5552 throughput "${short[@]}"
}

# Zig cannot link the profiler's runtime, so the first build uses the system's linker.
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-generate=$scratch/unused -Clinker=cc" "$@"
for nodes in 1 3; do
    start_cluster $nodes
    run_loads
    stop_cluster
done
"$profdata" merge --output "$scratch/warren.profdata" "$scratch/counts"
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-use=$scratch/warren.profdata" "$@"
