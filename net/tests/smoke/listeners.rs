//! The ways into a node other than plain RESP.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use quorate::cli::resp_client::{Asker, Reply as Answer};
use quorate::client::blocking::Client;
use quorate::client::{ClientOptions, Security};

use super::daemons::{Cluster, DEADLINE, Shape, quorate, until};
use super::resp::{Reply, Resp};

/// Sends an HTTP request, and reads the response up to a line that contains `text`.
fn assert_response_contains(address: &str, path: &str, text: &str) {
    let mut stream = until("it listens", || TcpStream::connect(address).ok());
    stream.set_read_timeout(Some(DEADLINE)).expect("not zero");
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n\r\n").as_bytes()).expect("the node reads");
    let mut lines = BufReader::new(stream).lines();
    until(text, || lines.next().expect("the response goes on").expect("it is text").contains(text).then_some(()));
}

#[test]
fn the_admin_port_serves_metrics() {
    let cluster = Cluster::start(&Shape::one().small_log());
    assert_response_contains(&cluster.admin(1), "/metrics", "# TYPE quorate_");
}

#[test]
fn a_browser_gets_a_snapshot_from_the_feed() {
    let cluster = Cluster::start(&Shape::one().small_log().set("http", "anonymous", true).set(
        "http",
        "origins",
        "['https://scores.example']",
    ));
    assert_eq!(cluster.connect(1).ask_line("SET match:1 2-0"), Reply::ok());
    assert_response_contains(&cluster.http(1), "/feed?prefix=match%3A&from=snapshot", "\"2-0\"");
}

#[test]
fn the_standalone_listener_has_databases_and_no_slots() {
    let cluster = Cluster::start(&Shape::one().small_log().standalone());
    let mut client = until("it listens", || Resp::try_connect(&cluster.standalone(1)));
    assert_eq!(client.ask_line("MSET a 1 b 2"), Reply::ok());
    assert_eq!(client.ask_line("GET b"), Reply::bulk("2"));
    assert_eq!(client.ask_line("SELECT 1"), Reply::ok());
    assert_eq!(client.ask_line("GET b"), Reply::Nil);
}

#[test]
fn a_native_client_writes_through_shared_memory() {
    let cluster = Cluster::start(&Shape::one().small_log().unix_sockets().set("listen", "shared_memory", true));
    let options = ClientOptions { addresses: vec![cluster.shared_memory(1)], ..cluster.client(1) };
    Client::connect(options).unwrap().set(b"k", b"v").unwrap();
    assert_eq!(cluster.connect(1).ask_line("GET k"), Reply::bulk("v"));
}

#[test]
fn a_node_serves_tls_with_a_certificate_from_the_command_line() {
    let mut cluster = Cluster::launch(&Shape::one().small_log(), &[false]);
    let folder = cluster.folder().join("certs");
    let created = quorate().args(["cert", "create", "--dir"]).arg(&folder).arg("1").output().unwrap();
    assert!(created.status.success(), "{created:?}");
    let [cert, key, ca] = ["node-1.crt", "node-1.key", "ca.crt"].map(|name| folder.join(name).display().to_string());
    let security = Security::default().with_tls_ca(ca.clone()).unwrap();
    cluster.node_mut(1).environment =
        vec![("QUORATE_TLS__CERT", cert), ("QUORATE_TLS__KEY", key), ("QUORATE_TLS__CA", ca)];
    cluster.node_mut(1).start();
    until("a write over TLS succeeds", || {
        let mut asker = Asker::connect_with(&cluster.resp(1), None, DEADLINE, &security).ok()?;
        asker.ask(&[b"SET", b"k", b"v"]).ok().filter(|reply| *reply == Answer::Word("OK".to_owned()))
    });
}
