//! TLS and the cluster secret: accepted and refused connections, and enabling both in a running cluster.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod certificates;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use nix::sys::signal::Signal;
use quorate::cli::resp_client::{Asker, Reply as Answer};
use quorate::client::Security;
use quorate::client::blocking::Client;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::admin::{get, scrape, wait_until_ready};
use super::daemons::{Cluster, DEADLINE, Shape, quorate, until};
use super::load::Load;
use super::membership::verb;
use super::needs::{missing, program};
use super::operator::{retry_cli, wait_for_log, wait_for_reply};
use super::rebalancing::with_long_handovers;
use super::resp::{Reply, Resp};
use super::stopping::terminate;

type Variables = Vec<(&'static str, String)>;

const SECRET: &str = "correct horse battery staple";

/// A directory that `quorate cert create` has filled.
pub(crate) struct Authority(PathBuf);

impl Authority {
    pub(crate) fn create(dir: PathBuf) -> Self {
        let authority = Self(dir);
        authority.issue(&["1", "2", "3"]).unwrap();
        authority
    }

    fn issue(&self, arguments: &[&str]) -> Result<String, String> {
        run(quorate().args(["cert", "create", "--dir"]).arg(&self.0).args(arguments))
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    pub(crate) fn identity(&self, id: u16) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let certificate = CertificateDer::from_pem_file(self.path(&format!("node-{id}.crt"))).unwrap();
        (vec![certificate], PrivateKeyDer::from_pem_file(self.path(&format!("node-{id}.key"))).unwrap())
    }

    pub(crate) fn variables(&self, id: u16) -> Variables {
        let [cert, key] = ["crt", "key"].map(|extension| self.path(&format!("node-{id}.{extension}")));
        vec![("QUORATE_TLS__CERT", cert), ("QUORATE_TLS__KEY", key), ("QUORATE_TLS__CA", self.path("ca.crt"))]
    }

    fn security(&self) -> Security {
        Security::default().with_tls_ca(self.path("ca.crt")).unwrap()
    }

    /// Replaces a node's certificate by one that has expired.
    fn expire(&self, id: u16) {
        let read = |name: &str| fs::read_to_string(self.path(name)).unwrap();
        let key = |name: &str| rcgen::KeyPair::from_pem(&read(name)).unwrap();
        let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), key("ca.key")).unwrap();
        let mut params = rcgen::CertificateParams::new([format!("node-{id}.quorate")]).unwrap();
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let certificate = params.signed_by(&key(&format!("node-{id}.key")), &issuer).unwrap();
        fs::write(self.path(&format!("node-{id}.crt")), certificate.pem()).unwrap();
    }

    /// Sends `request` over TLS, and returns all that comes back and the server's certificate.
    #[expect(deprecated, reason = "ring is the only provider in this build")]
    fn exchange(&self, address: &str, as_node: Option<u16>, request: &str) -> (String, Vec<u8>) {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path("ca.crt")).unwrap()).unwrap();
        let builder = ClientConfig::builder().with_root_certificates(roots);
        let config = match as_node.map(|id| self.identity(id)) {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
            None => builder.with_no_client_auth(),
        };
        let connection = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
        let (mut stream, mut reply) = (StreamOwned::new(connection, connect(address)), String::new());
        if let Err(error) = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut reply)) {
            reply += &error.to_string();
        }
        (reply, stream.conn.peer_certificates().map_or_else(Vec::new, |chain| chain[0].to_vec()))
    }

    pub(crate) fn set(&self, cluster: &Cluster, id: u16, key: &str) {
        until("a write over TLS succeeds", || {
            let mut asker = Asker::connect_with(&cluster.resp(id), None, DEADLINE, &self.security()).ok()?;
            asker.ask(&[b"SET", key.as_bytes(), b"1"]).ok().filter(|reply| *reply == Answer::Word("OK".to_owned()))
        });
    }
}

fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream
}

fn start_with_tls(shape: &Shape, nodes: u16) -> (Cluster, Authority) {
    let mut cluster = Cluster::launch(shape, &vec![false; nodes.into()]);
    let authority = Authority::create(cluster.folder().join("certs"));
    for id in 1..=nodes {
        cluster.node_mut(id).environment = authority.variables(id);
        cluster.node_mut(id).start();
    }
    (1..=nodes).for_each(|id| authority.set(&cluster, id, "ready"));
    (cluster, authority)
}

fn restart(cluster: &mut Cluster, id: u16, variables: Variables) {
    cluster.node_mut(id).kill();
    cluster.node_mut(id).environment = variables;
    cluster.node_mut(id).start();
}

#[test]
fn a_copy_uses_tls_and_checks_the_certificate() {
    let (from, authority) = start_with_tls(&Shape::one(), 1);
    let to = Cluster::start(&Shape::one());
    let urls = [format!("rediss://{}", from.resp(1)), format!("redis://{}", to.resp(1))];
    let copy = |trusted: &Authority| {
        let mut command = quorate();
        command.env("SSL_CERT_FILE", trusted.path("ca.crt")).env_remove("SSL_CERT_DIR");
        run(command.arg("copy").args(&urls).arg("--verify"))
    };
    let refused = copy(&Authority::create(from.folder().join("foreign"))).unwrap_err();
    assert!(refused.contains("the connection to the source"), "{refused}");
    copy(&authority).unwrap();
    assert_eq!(to.connect(1).ask(&["GET", "ready"]), Reply::bulk("1"));
}

#[test]
fn every_port_serves_over_tls() {
    let (cluster, authority) =
        start_with_tls(&Shape::three().partitions(8).io(&["auto", "mio", "auto"]).standalone(), 3);
    let (ca, large) = (authority.path("ca.crt"), vec![b'x'; 500_000]);
    for id in 1..=3 {
        let mut native = Client::connect_with(cluster.client(id), &authority.security()).unwrap();
        for key in 0..6 {
            native.set(&[key], &large).unwrap();
            assert!(native.get(&[key]).unwrap().as_ref() == Some(&large));
        }
        let (reply, _) = authority.exchange(&cluster.resp(id), None, "SET k v\r\nGET k\r\nQUIT\r\n");
        assert_eq!(reply, "+OK\r\n$1\r\nv\r\n+OK\r\n");
        let (reply, _) = authority.exchange(&cluster.standalone(id), None, "SELECT 1\r\nSET k w\r\nGET k\r\nQUIT\r\n");
        assert_eq!(reply, "+OK\r\n+OK\r\n$1\r\nw\r\n+OK\r\n");
        let plaintext = Resp::connect(&cluster.standalone(id)).ask(&["PING"]);
        assert!(plaintext.error().contains("TLS"), "{plaintext:?}");
    }
    let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let (metrics, _) = authority.exchange(&cluster.admin(1), None, request);
    assert!(metrics.contains("\nquorate_tls_certificate_expiry_timestamp_seconds "), "{metrics}");
    until("the cluster is healthy", || (verb(&cluster, &["status", "--tls-ca", &ca], 2).0 == 0).then_some(()));

    let port = cluster.resp(2).rsplit(':').next().unwrap().to_owned();
    let Some(mut cli) = program("redis-cli") else { return };
    assert_eq!(run(cli.args(["--tls", "--cacert", &ca, "-p", &port, "GET", "k"])).unwrap(), "v\n");
    let Some(python) = std::env::var_os("QUORATE_PYTHON") else {
        return missing("QUORATE_PYTHON does not name a Python with redis-py");
    };
    let script = "import redis, socket, ssl, sys
for kind in redis.Redis, redis.RedisCluster:
    client = kind(host='127.0.0.1', port=int(sys.argv[1]), ssl=True, ssl_ca_certs=sys.argv[2])
    print(sum(client.incr(f'n{number}') for number in range(20)))
plain = socket.create_connection(('127.0.0.1', sys.argv[1]), 60)
ssl.create_default_context(cafile=sys.argv[2]).wrap_socket(plain, server_hostname='localhost').unwrap()";
    assert_eq!(run(Command::new(python).args(["-c", script, &port, &ca])).unwrap(), "20\n40\n");
}

#[test]
fn a_stop_closes_a_tls_connection_between_requests() {
    let (mut cluster, authority) = start_with_tls(&with_long_handovers(Shape::leader_and_followers()), 3);
    let security = authority.security();
    let [mut client, mut other] =
        [1, 2].map(|id| Asker::connect_with(&cluster.resp(id), None, DEADLINE, &security).unwrap());
    assert_eq!(client.ask(&[b"INCR", b"n"]).unwrap(), Answer::Int(1));
    cluster.node(1).signal(Signal::SIGTERM);
    let mut count = 1;
    client.push(&[b"INCR", b"n"]);
    while let Ok(reply) = client.receive() {
        count += 1;
        assert_eq!(reply, Answer::Int(count));
        client.push(&[b"INCR", b"n"]);
    }
    assert!(cluster.node_mut(1).end().success());
    assert_eq!(other.ask(&[b"INCR", b"n"]).unwrap(), Answer::Int(count + 1));
}

#[test]
fn bad_handshakes_are_explained_and_disturb_no_other_client() {
    for io in ["auto", "mio"] {
        let (cluster, authority) = start_with_tls(&Shape::one().io(&[io]), 1);
        let listeners =
            [cluster.resp(1), cluster.native(1), cluster.control(1), cluster.peer_of_cpu(1, 0), cluster.admin(1)];
        let stalled = listeners.iter().flat_map(|address| {
            [&b""[..], b"\x16\x03\x01\x02\x00\x01"].map(|start| {
                let mut stream = connect(address);
                stream.write_all(start).unwrap();
                stream
            })
        });
        let stalled: Vec<TcpStream> = stalled.collect();

        assert!(cluster.connect(1).ask(&["PING"]).error().contains("this port requires TLS"));
        let refused = Client::connect(cluster.client(1)).unwrap_err().to_string();
        assert!(refused.contains("this port requires TLS"), "{refused}");
        assert!(get(&cluster.admin(1), "/metrics").body.contains("TLS"));
        let foreign = Authority::create(cluster.folder().join("foreign"));
        let (code, text) = verb(&cluster, &["status", "--tls-ca", &foreign.path("ca.crt")], 1);
        assert!(code != 0 && text.contains("not signed by a trusted CA"), "{text}");

        authority.expire(2);
        for extension in ["crt", "key"] {
            let name = format!("node-3.{extension}");
            fs::copy(foreign.path(&name), authority.path(&name)).unwrap();
        }
        for (node, why) in [(None, "no certificate"), (Some(2), "has expired"), (Some(3), "not signed by a trusted CA")]
        {
            for address in &listeners[2..4] {
                assert!(authority.exchange(address, node, "hello").0.contains("alert"));
            }
            wait_for_log(&cluster, 1, why);
        }
        authority.set(&cluster, 1, "meanwhile");
        for mut stream in stalled {
            let error = stream.read_to_end(&mut Vec::new()).err().map(|error| error.kind());
            assert!(error.is_none_or(|kind| kind == std::io::ErrorKind::ConnectionReset), "{stream:?}: {error:?}");
        }
    }
}

#[test]
fn a_node_does_not_start_with_an_unusable_certificate() {
    let mut cluster = Cluster::launch(&Shape::one(), &[false]);
    let [own, foreign, old] = ["own", "foreign", "old"].map(|name| Authority::create(cluster.folder().join(name)));
    old.expire(1);
    let with = |index: usize, path: String| {
        let mut variables = own.variables(1);
        variables[index].1 = path;
        variables
    };
    for (variables, why) in [
        (old.variables(1), "has expired"),
        (own.variables(2), "node-1.quorate"),
        (with(1, own.path("node-2.key")), "is not the key of"),
        (with(2, foreign.path("ca.crt")), "not signed by a trusted CA"),
        (with(0, own.path("node-1.key")), "contains no certificate"),
        (with(0, own.path("absent")), "cannot be read"),
        (own.variables(1)[..1].to_vec(), "tls.key"),
    ] {
        let node = cluster.node_mut(1);
        let logged = node.log().len();
        node.environment = variables;
        node.start();
        assert!(!node.end().success() && node.log()[logged..].contains(why), "{why}");
        assert!(!node.log().contains("PRIVATE KEY"));
    }
    assert!(!Path::exists(&cluster.folder().join("data-1")));
    assert!(own.issue(&["4", "1"]).unwrap_err().contains("--renew") && !own.0.join("node-4.crt").exists());
}

#[test]
fn sighup_loads_a_renewed_certificate_and_keeps_the_old_one_on_an_error() {
    let (cluster, authority) = start_with_tls(&Shape::one(), 1);
    let presented = || authority.exchange(&cluster.resp(1), None, "QUIT\r\n").1;
    let mut open = Client::connect_with(cluster.client(1), &authority.security()).unwrap();
    let first = presented();
    authority.expire(1);
    cluster.node(1).signal(Signal::SIGHUP);
    wait_for_log(&cluster, 1, "the previous ones stay in use");
    assert_eq!(presented(), first);
    authority.issue(&["1", "--renew"]).unwrap();
    cluster.node(1).signal(Signal::SIGHUP);
    wait_for_log(&cluster, 1, "reloaded the TLS certificates");
    assert_eq!(presented(), authority.identity(1).0[0].to_vec());
    open.set(b"still", b"open").unwrap();
}

/// Restarts each node with the optional and then with the required settings, and then node 3 with each of `refused`.
fn switch_over(cluster: &mut Cluster, settings: impl Fn(u16, bool) -> Variables, refused: Vec<(Variables, &str)>) {
    let keys: Vec<String> = (0..100).map(|number| format!("key{number}")).collect();
    let mut writer = cluster.connect(1);
    keys.iter().for_each(|key| wait_for_reply(&mut writer, &format!("SET {key} {key}"), &Reply::ok()));
    drop(writer);
    for (is_required, id) in [false, true].into_iter().flat_map(|is_required| [2, 3, 1].map(|id| (is_required, id))) {
        retry_cli(cluster, id, &format!("safe-to-stop {id}"));
        terminate(cluster, &[id]);
        cluster.node_mut(id).environment = settings(id, is_required);
        cluster.node_mut(id).start();
        wait_until_ready(cluster, id);
    }
    let mut reader = cluster.connect(3);
    keys.iter().for_each(|key| wait_for_reply(&mut reader, &format!("GET {key}"), &Reply::bulk(key)));

    retry_cli(cluster, 1, "safe-to-stop 3");
    for (variables, why) in refused {
        restart(cluster, 3, variables);
        until(why, || (1..=3).any(|id| cluster.node(id).log().contains(why)).then_some(()));
        wait_for_reply(&mut cluster.connect(1), "SET k v", &Reply::ok());
        let read = Resp::try_connect(&cluster.resp(3)).map(|mut resp| resp.ask(&["GET", "k"]));
        assert!(!matches!(read, Some(Reply::Bulk(_))), "{why}");
    }
    until("node 1 has counted a refusal", || {
        (*scrape(&cluster.admin(1)).get("quorate_handshake_failures_total{port=\"peer\"}")? > 0.0).then_some(())
    });
    restart(cluster, 3, settings(3, true));
    wait_until_ready(cluster, 3);
    let load = Load::start(cluster.client(3), 0);
    load.advance(100);
    load.stop().assert_held(cluster, 2);
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn tls_is_turned_on_node_by_node_and_then_required() {
    let mut cluster = Cluster::start(&Shape::three().suspicion("1 s"));
    let [own, foreign] = ["own", "foreign"].map(|name| Authority::create(cluster.folder().join(name)));
    let settings = |authority: &Authority, id, is_required| {
        let peers = if is_required { "required" } else { "optional" };
        let modes = [("QUORATE_TLS__CLIENTS", "optional".to_owned()), ("QUORATE_TLS__PEERS", peers.to_owned())];
        [authority.variables(id), modes.to_vec()].concat()
    };
    let refused =
        vec![(Vec::new(), "this node requires TLS"), (settings(&foreign, 3, true), "not signed by a trusted CA")];
    switch_over(&mut cluster, |id, is_required| settings(&own, id, is_required), refused);
}

#[test]
fn the_secret_is_turned_on_node_by_node_and_then_required() {
    let mut cluster = Cluster::start(&Shape::three().suspicion("1 s").io(&["mio", "auto", "auto"]));
    let settings = |secret: &str, is_required: bool| {
        vec![
            ("QUORATE_CLUSTER__SECRET", secret.to_owned()),
            ("QUORATE_CLUSTER__SECRET_REQUIRED", is_required.to_string()),
        ]
    };
    let refused = vec![
        (Vec::new(), "this node requires cluster.secret"),
        (settings("another secret of some length", true), "wrong cluster.secret"),
    ];
    switch_over(&mut cluster, |_, is_required| settings(SECRET, is_required), refused);
    let printed = run(quorate().args(["config", "print"]).envs(settings(SECRET, true))).unwrap();
    assert!(!printed.contains(SECRET) && (1..=3).all(|id| !cluster.node(id).log().contains(SECRET)));
}

fn tls_with_secret(authority: &Authority, id: u16, secret: Option<&str>, is_required: bool) -> Variables {
    let mut variables = authority.variables(id);
    variables.push(("QUORATE_TLS__CLIENTS", "optional".to_owned()));
    variables.push(("QUORATE_CLUSTER__SECRET_REQUIRED", is_required.to_string()));
    variables.extend(secret.map(|secret| ("QUORATE_CLUSTER__SECRET", secret.to_owned())));
    variables
}

#[test]
fn the_secret_is_also_checked_inside_tls() {
    let mut cluster = Cluster::launch(&Shape::three().suspicion("1 s").io(&["mio", "auto", "auto"]), &[false; 3]);
    let authority = Authority::create(cluster.folder().join("certs"));
    let other = Some("another secret of some length");
    for (id, secret) in [(1, None), (2, None), (3, other)] {
        cluster.node_mut(id).environment = tls_with_secret(&authority, id, secret, false);
        cluster.node_mut(id).start();
    }
    (1..=3).for_each(|id| wait_until_ready(&cluster, id));
    let refused = vec![(tls_with_secret(&authority, 3, other, true), "wrong or missing cluster.secret")];
    let settings = |id, is_required| tls_with_secret(&authority, id, Some(SECRET), is_required);
    switch_over(&mut cluster, settings, refused);
    for (secret, is_required) in [(other, false), (None, true)] {
        let logged = cluster.node(3).log().len();
        restart(&mut cluster, 3, tls_with_secret(&authority, 3, secret, is_required));
        until("node 3 is refused", || {
            cluster.node(3).log()[logged..].contains("check that cluster.secret").then_some(())
        });
        assert!(!cluster.node(3).log()[logged..].contains("registered with the consistent core"));
    }
    // A peer that negotiates no proof, like an older release.
    authority.exchange(&cluster.control(1), Some(3), "hello");
    wait_for_log(&cluster, 1, "an older release cannot prove cluster.secret");
}

mod upgrade {
    use super::*;

    #[test]
    #[ignore = "needs the released binary"]
    fn a_cluster_with_tls_and_a_secret_upgrades_node_by_node() {
        // The patience of a released leader follows the read lease, not the suspicion time.
        let mut cluster =
            Cluster::launch(&Shape::leader_and_followers().fixed_lease("500 ms").suspicion("1 s"), &[false; 3]);
        let authority = Authority::create(cluster.folder().join("certs"));
        let settings = |id, _| tls_with_secret(&authority, id, Some(SECRET), true);
        for id in 1..=3 {
            let node = cluster.node_mut(id);
            (node.binary, node.environment) = (Some(crate::upgrade::released()), settings(id, true));
            node.start();
            node.binary = None;
        }
        (1..=3).for_each(|id| wait_until_ready(&cluster, id));
        let refused = (tls_with_secret(&authority, 3, None, true), "wrong or missing cluster.secret");
        switch_over(&mut cluster, settings, vec![refused]);
    }
}
