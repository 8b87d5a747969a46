# The servers and clients that tests use. As root on Debian, this installs what is missing.

packages() {
    local wanted=()
    # Luau, which runs scripts, is written in C++.
    command -v c++ >/dev/null || wanted+=(g++)
    command -v redis-server >/dev/null || wanted+=(redis-server)
    { command -v redis-cli && command -v redis-benchmark; } >/dev/null || wanted+=(redis-tools)
    # What the harness measures beside ours, and where messages come from.
    command -v etcd >/dev/null || wanted+=(etcd-server)
    { PATH="$PATH:/usr/sbin:/sbin" command -v nats-server; } >/dev/null || wanted+=(nats-server)
    command -v kcat >/dev/null || wanted+=(kcat)
    command -v chromium >/dev/null || wanted+=(chromium)
    command -v openssl >/dev/null || wanted+=(openssl)
    { PATH="$PATH:/usr/sbin:/sbin" command -v mosquitto; } >/dev/null || wanted+=(mosquitto)
    ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || wanted+=(postgresql)
    { PATH="$PATH:/usr/sbin:/sbin" command -v pgbouncer; } >/dev/null || wanted+=(pgbouncer)
    # The servers' tools are outside an ordinary user's path.
    { PATH="$PATH:/usr/sbin:/sbin" command -v nft; } >/dev/null || wanted+=(nftables)
    { PATH="$PATH:/usr/sbin:/sbin" command -v ip; } >/dev/null || wanted+=(iproute2)
    ls /usr/lib/*/faketime/libfaketime.so.1 >/dev/null 2>&1 || wanted+=(libfaketime)
    python3 -c 'import ensurepip, venv' 2>/dev/null || wanted+=(python3-venv)
    if [ ${#wanted[@]} -gt 0 ]; then
        if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
            apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "${wanted[@]}"
        else
            echo "missing: ${wanted[*]} (as root on Debian this script installs them)"
        fi
    fi
    # Only unpacked: installing the package would start a server.
    if ! command -v promtool >/dev/null && command -v apt-get >/dev/null; then
        mkdir -p "$builds/tools/bin"
        (cd "$builds/tools" && { apt-get download -q prometheus || { apt-get update -q && apt-get download -q prometheus; }; } &&
            dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x --strip-components=2 ./usr/bin/promtool && rm prometheus_*.deb)
    fi
    # Tests find redis-py here. A folder of an attempt that failed half way is made anew.
    if ! "$builds/venv/bin/python" -c 'import limits, redis, redlock' 2>/dev/null; then
        python3 -m venv --clear "$builds/venv"
        "$builds/venv/bin/pip" install -q --disable-pip-version-check 'redis>=6' limits==5.8.0 redlock-py==1.0.8
    fi
    node_packages ioredis@6 bullmq@6.9.14 redlock@5.0.0-beta.2 socket.io@4.8.4 socket.io-client@4.8.4 @socket.io/redis-adapter@8.3.0
}

# Installs these versions of npm packages, unless they are there.
node_packages() {
    node -e 'process.exit(+(parseInt(process.versions.node) < 26))' || { echo "the tests need Node.js 26 or newer" >&2 && return 1; }
    local package
    for package in "$@"; do
        npm ls --depth 0 --prefix "$builds/node" "$package" >/dev/null 2>&1 && continue
        npm install --silent --no-audit --no-fund --prefix "$builds/node" "$@"
        return
    done
}
