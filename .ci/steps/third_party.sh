# Other projects' brokers, libraries and clients.

# Ingest and export against a broker that is no mock.
kafka() {
    command -v tansu >/dev/null || cargo install --locked --debug --root "$builds/tools" --features dynostore tansu@0.6.0
    cargo test --workspace --test cluster -- --ignored kafka::
}

# The libraries that take long to install, and 10,000 BullMQ jobs across ten leader kills.
libraries() {
    # With redis-py 8.2, an RQ worker takes up to a minute to stop, whatever the server.
    python3 -m venv "$builds/libraries"
    "$builds/libraries/bin/pip" install -q --disable-pip-version-check redis==6.4.0 \
        celery==5.7.0 django==5.2.20 django-redis==7.0.0 limits==5.8.0 redlock-py==1.0.8 rq==3.1.0 dramatiq==2.2.1 channels-redis==4.3.0
    if ! { command -v sidekiq && php -r 'require "Illuminate/Queue/autoload.php"; require "Illuminate/Redis/autoload.php";'; } >/dev/null 2>&1; then
        apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends \
            ruby-sidekiq php-cli php-redis php-illuminate-{bus,events,queue,redis}
    fi
    export QUORATE_PYTHON="$builds/libraries/bin/python"
    cargo test --workspace --test clients --test cluster -- --include-ignored libraries::
}

# Unmodified clients through failovers, restarts and long scripts, a large database, and the copy of a million keys.
# All run against the release build, or the one in QUORATE_DAEMON.
applications() {
    packages
    # Only unpacked, with the libraries that it needs: installing the package would start a server.
    if ! PATH="$PATH:/usr/sbin:/sbin" command -v haproxy >/dev/null; then
        apt-get update -q
        apt-cache depends haproxy | awk '$1 == "Depends:" && $2 ~ /^lib/ { print $2 }' |
            DEBIAN_FRONTEND=noninteractive xargs apt-get install -q -y --no-install-recommends
        mkdir -p "$builds/tools/bin"
        (cd "$builds/tools" && apt-get download -q haproxy &&
            dpkg-deb --fsys-tarfile haproxy_*.deb | tar -x -C bin --strip-components=3 ./usr/sbin/haproxy && rm haproxy_*.deb)
    fi
    node_packages redis@6
    [ -n "${QUORATE_DAEMON:-}" ] || cargo build --release -p quorate
    export QUORATE_DAEMON="${QUORATE_DAEMON:-$builds/release/quorate}" PATH="$PATH:$builds/valkey/bin"
    QUORATE_DEFAULT_TIMEOUTS=1 cargo test --workspace --test cluster -- --ignored --test-threads 1 --nocapture applications:: large_database::
    # Without Valkey, the copy is from Redis.
    if ! command -v valkey-server >/dev/null && command -v micromamba >/dev/null; then
        micromamba create -q -y -p "$builds/valkey" -c conda-forge valkey-server
    fi
    cargo test --workspace --test clients -- --ignored migration::
}
