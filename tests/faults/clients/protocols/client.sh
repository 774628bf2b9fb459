#!/usr/bin/env bash
# Installs another project's client or broker into a directory, or runs it from there.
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

# Creates a key and a certificate under the names that RabbitMQ's Go client expects.
certify() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 \
        -keyout ".ci/certs/$1_key.pem" -out ".ci/certs/$1_certificate.pem" -subj "${@:2}"
}

# Compiles a Java program with the libraries of the client's Maven profile.
compile() {
    rm -rf libraries
    cp "$sources/pom.xml" .
    mvn --quiet --batch-mode -P "$client" dependency:copy-dependencies -DoutputDirectory=libraries
    javac -cp 'libraries/*' -d . "$sources/$1.java"
}

install_client() {
    case $client in
    amqp_go)
        module=$(go mod download -json github.com/rabbitmq/rabbitmq-amqp-go-client@v0.4.0 | jq --raw-output .Dir)
        mkdir -p .ci/certs pkg/run
        jq '{users, vhosts, permissions}' "$module/.ci/ubuntu/definitions.json" >definitions.json
        certify ca /CN=ca
        for side in server client; do
            certify "${side}_localhost" "/CN=localhost/O=$side" \
                -CA .ci/certs/ca_certificate.pem -CAkey .ci/certs/ca_key.pem \
                -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:localhost
        done
        rm -rf source
        cp -r --no-preserve=mode "$module" source
        # The suite's tokens last one second. Rounded down to whole seconds, some expire at once.
        echo 'func init() { jwt.TimePrecision = time.Millisecond }' >>source/pkg/rabbitmqamqp/oauth2_test.go
        go test -C source/pkg/rabbitmqamqp -c -vet=off -o "$PWD/suite"
        ;;
    paho_go)
        module=$(go mod download -json github.com/eclipse/paho.mqtt.golang@v1.5.2 | jq --raw-output .Dir)
        # The tests in the other files need no broker.
        sed -n 's/^func \(Test[A-Za-z0-9_]*\).*/\1/p' "$module/fvt_client_test.go" | paste -s -d '|' >selection
        rm -rf source
        cp -r --no-preserve=mode "$module" source
        # This test publishes from another connection without waiting for its subscription.
        sed -i '/Subscribe(.*ack-after-disconnect/s/$/.Wait()/' source/fvt_client_test.go
        go test -C source -c -vet=off -o "$PWD/suite"
        ;;
    stream_go)
        module=$(go mod download -json github.com/rabbitmq/rabbitmq-stream-go-client@v1.8.3 | jq --raw-output .Dir)
        for package in stream ha integration_test; do
            go test -C "$module/pkg/$package" -c -vet=off -o "$PWD/$package.suite"
        done
        ;;
    stream_java) compile Streams ;;
    stream_python)
        python3 -m venv venv
        venv/bin/pip install --quiet --disable-pip-version-check rstream==1.1.1
        ;;
    paho_python) unpack paho-mqtt 2.2.0 ;;
    # The source distribution of the current version has no tests.
    stomp_python) unpack stomp.py 4.1.24 ;;
    browser)
        command -v "${CHROMIUM:-chromium}" >/dev/null
        cp "$sources"/{package.json,package-lock.json,browser.js,page.js} .
        npm ci --silent --no-audit --no-fund --ignore-scripts
        ;;
    spring) compile Relay ;;
    jms) compile Orders ;;
    artemis) compile Artemis ;;
    groups)
        compile Worker
        python3 -m venv venv
        venv/bin/pip install --quiet --disable-pip-version-check pika==1.3.2
        ;;
    conversions | proton)
        python3 -m venv venv
        CFLAGS=-O0 venv/bin/pip install --quiet --disable-pip-version-check \
            python-qpid-proton==0.40.0 pika==1.3.2 paho-mqtt==2.2.0
        ;;
    rhea) npm install --silent --no-audit --no-fund --ignore-scripts --prefix . rhea@3.0.4 ;;
    rabbitmqadmin)
        # This downloads the crate, which includes its tests.
        cargo info --quiet rabbitmqadmin@2.35.0 >/dev/null
        cp -rp "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/rabbitmqadmin-2.35.0/. .
        echo '[workspace]' >>Cargo.toml
        # The crate's settings would optimise all dependencies, which takes several times as long.
        rm .cargo/config.toml
        CARGO_PROFILE_DEV_DEBUG=false cargo test --locked --no-run --test integration --target-dir target \
            --message-format json | jq --raw-output 'select(.profile.test) | .executable' >suite
        ;;
    *) fail "unknown client: $client" ;;
    esac
}

run_client() {
    case $client in
    amqp_go)
        # The skipped tests use addresses that are not the broker's.
        cd pkg/run
        exec ../../suite -test.timeout 10m -ginkgo.no-color \
            -ginkgo.skip 'Environment strategy|one correct uri|wrong (Port|Host|uris)|TLS connection should fail'
        ;;
    paho_go)
        # The two skipped `cleanUpMids` tests fail if the broker completes a publish before their
        # next step. The other skipped tests retry with addresses that are not the broker's.
        TEST_FVT_ADDR=127.0.0.1 ./suite -test.v -test.timeout 10m -test.run "^($(cat selection))\$" \
            -test.skip '^Test_(MultipleURLs|ConnectRetry|ConnectRetryPublish|ResumeSubs|cleanUpMids(_2)?)$' |
            tee output
        # Go also reports success if no test has matched.
        grep --quiet '^--- PASS' output
        ;;
    stream_go)
        status=0
        # The skipped tests use addresses that are not the broker's.
        for suite in ./*.suite; do
            "$suite" -ginkgo.timeout 10m -ginkgo.no-color -ginkgo.fail-on-empty -ginkgo.seed 1 \
                -ginkgo.skip 'Connection No Endpoint|not reachable end-points|parses all parameters' || status=$?
        done
        exit "$status"
        ;;
    stream_java) exec java -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp 'libraries/*:.' Streams "$@" ;;
    stream_python) exec venv/bin/python "$sources/streams.py" "$@" ;;
    paho_python | stomp_python) PYTHONPATH=source:source/src exec python3 "$sources/suites.py" "$client" ;;
    browser) CHROMIUM=$(command -v "${CHROMIUM:-chromium}") exec node browser.js "$@" ;;
    spring) exec java -cp 'libraries/*:.' Relay "$@" ;;
    jms) exec java -cp 'libraries/*:.' Orders "$@" ;;
    artemis) exec java -cp 'libraries/*:.' Artemis "$@" ;;
    groups)
        [ "$1" != pika ] || exec venv/bin/python "$sources/worker.py" "${@:2}"
        exec java -Xmx128m -cp 'libraries/*:.' Worker "$@"
        ;;
    conversions) exec venv/bin/python -B "$sources/conversions.py" "$@" ;;
    proton) exec venv/bin/python "$sources/orders.py" "$@" ;;
    rhea) NODE_PATH=node_modules exec node "$sources/orders.cjs" "$@" ;;
    rabbitmqadmin)
        # The user's own configuration must not redirect the client.
        env --ignore-environment HOME="$PWD" "$(cat suite)" --test-threads 1 shovel | tee output
        grep --quiet 'amqp10.* ok$' output
        ;;
    *) fail "unknown client: $client" ;;
    esac
}

fail() {
    echo "client.sh: $1" >&2
    exit 2
}

case $action in
install)
    # The other files are used in place.
    version=$(cat "$sources"/*.{java,js,json,sh,xml} | sha256sum)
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
