#!/usr/bin/env bash
# Installs another project's MQTT or STOMP client into a directory, or runs it from there.
#
# Usage: client.sh install CLIENT DIRECTORY
#        client.sh run CLIENT DIRECTORY [ADDRESSES..]
set -euo pipefail
sources=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
action=$1 client=$2
mkdir -p "$3"
cd "$3"
shift 3

# Unpacks the source distribution of a Python package, which includes its tests.
unpack() {
    rm -rf archive source
    python3 -m venv venv
    venv/bin/pip download --quiet --disable-pip-version-check --no-deps --no-binary "$1" \
        --dest archive "$1==$2"
    mkdir source
    tar --extract --file archive/*.tar.gz --strip-components 1 --directory source
}

install_client() {
    case $client in
    paho_go)
        module=$(go mod download -json github.com/eclipse/paho.mqtt.golang@v1.5.2 | jq --raw-output .Dir)
        # The tests in the other files need no broker.
        sed -n 's/^func \(Test[A-Za-z0-9_]*\).*/\1/p' "$module/fvt_client_test.go" | paste -s -d '|' >selection
        go test -C "$module" -c -vet=off -o "$PWD/suite"
        ;;
    paho_python) unpack paho-mqtt 2.2.0 ;;
    # The source distribution of the current version has no tests.
    stomp_python) unpack stomp.py 4.1.24 ;;
    browser)
        command -v "${CHROMIUM:-chromium}" >/dev/null
        cp "$sources"/{package.json,package-lock.json,browser.js,page.js} .
        npm ci --silent --no-audit --no-fund --ignore-scripts
        ;;
    spring)
        rm -rf libraries
        cp "$sources/pom.xml" .
        mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libraries
        javac -cp 'libraries/*' -d . "$sources/Relay.java"
        ;;
    *) fail "unknown client: $client" ;;
    esac
}

run_client() {
    case $client in
    paho_go)
        # The skipped tests check the client's retries with addresses that are not the broker's.
        TEST_FVT_ADDR=127.0.0.1 ./suite -test.v -test.timeout 10m -test.run "^($(cat selection))\$" \
            -test.skip '^Test_(MultipleURLs|ConnectRetry|ConnectRetryPublish|ResumeSubs)$' | tee output
        # Go also reports success if no test has matched.
        grep --quiet '^--- PASS' output
        ;;
    paho_python | stomp_python) PYTHONPATH=source:source/src exec python3 "$sources/suites.py" "$client" ;;
    browser) CHROMIUM=$(command -v "${CHROMIUM:-chromium}") exec node browser.js "$@" ;;
    spring) exec java -cp 'libraries/*:.' Relay "$@" ;;
    *) fail "unknown client: $client" ;;
    esac
}

fail() {
    echo "client.sh: $1" >&2
    exit 2
}

case $action in
install)
    version=$(cat "$sources"/*.* | sha256sum)
    if [ "$(cat installed 2>/dev/null)" != "$version" ]; then
        rm -f installed
        install_client
        echo "$version" >installed
    fi
    ;;
run)
    # The suites use fixed addresses, and delete the retained messages of the broker that they find.
    [ "$(ip -brief link show up | cut -d ' ' -f 1)" = lo ] ||
        fail "run the client and its broker in a network namespace that has only loopback"
    run_client "$@"
    ;;
*) fail "unknown action: $action" ;;
esac
