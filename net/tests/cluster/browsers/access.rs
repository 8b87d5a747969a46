//! Users, origins, TLS and bad requests.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::source::{Source, connect};
use super::{ORIGIN, start};
use crate::daemons::{Cluster, Shape, until};
use crate::resp::Reply;
use crate::security::Authority;

#[track_caller]
fn assert_refused(mut source: Source, status: u16, text: &str) {
    let response = source.rest();
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(text), "{response}");
}

#[test]
fn a_reader_needs_permission_for_as_long_as_it_reads() {
    // Changes of different keys come in order only within a partition.
    let cluster = start(Shape::one().partitions(1).password("root-secret"));
    let (address, mut admin) = (cluster.http(1), cluster.connect(1));
    admin.ask(&["AUTH", "root-secret"]);
    let grant = ["ACL", "SETUSER", "fan", "on", ">fan-secret", "%R~match:*", "+feed.read"];
    assert_eq!(admin.ask(&grant), Reply::ok());
    for (query, status, text) in [
        ("prefix=match:", 401, "authentication required"),
        ("password=root-secret", 400, "not accepted in a URL"),
        ("user=default&password=root-secret", 400, "not accepted in a URL"),
        ("prefix=match:&user=fan&password=wrong-secret", 403, "wrong user or password"),
        ("prefix=m&user=fan&password=fan-secret", 403, "all keys that begin with 'm'"),
    ] {
        assert_refused(Source::open(&address, query), status, text);
    }
    let Reply::Array(denials) = admin.ask(&["ACL", "LOG"]) else { panic!("a list") };
    assert_eq!(denials.len(), 2);
    // `default:root-secret`. It keeps the shared read wider than the fan's permissions.
    let mut root = Source::open_with(&address, "", "Authorization: Basic ZGVmYXVsdDpyb290LXNlY3JldA==\r\n");
    root.until_live();
    for revocation in ["resetkeys", "-feed.read", "resetpass", "off"] {
        admin.ask(&grant);
        let mut fan = Source::open(&address, "prefix=match:&user=fan&password=fan-secret");
        fan.until_live();
        admin.pipeline([vec!["SET", "private", "1"], vec!["SET", "match:1", revocation]].into_iter());
        let event = std::iter::repeat_with(|| fan.next()).find(|event| event["value"] != "too late").unwrap();
        assert_eq!(event["value"], revocation);
        assert_eq!(admin.ask(&["ACL", "SETUSER", "fan", revocation]), Reply::ok());
        admin.ask(&["SET", "match:1", "too late"]);
        let rest = fan.rest();
        assert!(rest.contains("may no longer read") && !rest.contains("data:"), "{rest}");
    }
    assert_eq!(root.next()["key"], "private");
    assert!(!format!("{denials:?}{}", cluster.node(1).log()).contains("-secret"));
}

#[test]
fn an_anonymous_reader_needs_the_consent_of_the_operator() {
    let (closed, open) = (Cluster::start(&Shape::one().set("http", "readers_max", 10)), start(Shape::one()));
    let send = |cluster: &Cluster, query: &str, rest: &str| {
        Source::over(connect(&cluster.http(1)), &format!("GET /feed?{query} HTTP/{rest}\r\n\r\n"))
    };
    // A proxy may leave no trace, so a request that looks local proves nothing.
    let heads = ["1.1\r\nHost: localhost\r\nConnection: keep-alive", "1.0", "1.1\r\nX-Forwarded-For: 127.0.0.1"];
    for rest in heads {
        assert_refused(send(&closed, "from=snapshot", rest), 403, "http.anonymous");
        assert_refused(send(&closed, "user=default", rest), 403, "http.anonymous");
        send(&open, "", rest).until_live();
    }
    let grant = ["ACL", "SETUSER", "fans", "on", "nopass", "%R~match:*", "+feed.read"];
    assert_eq!(closed.connect(1).ask(&grant), Reply::ok());
    send(&closed, "prefix=match:&user=fans", heads[0]).until_live();

    let mut reader = send(&open, "", heads[0]);
    reader.until_live();
    let mut admin = open.connect(1);
    assert_eq!(admin.ask(&["CONFIG", "SET", "requirepass", "root-secret"]), Reply::ok());
    admin.ask(&["SET", "k", "too late"]);
    assert!(reader.rest().contains("may no longer read"));
    assert_refused(send(&open, "", heads[0]), 401, "authentication required");
}

#[test]
fn only_listed_origins_and_valid_requests_are_served() {
    let cluster = start(Shape::one().set("http", "readers_max", 1));
    let address = cluster.http(1);
    let send = |request: &str| Source::over(connect(&address), &format!("{request}\r\n\r\n"));
    for (request, status, text) in [
        ("GET /feed HTTP/1.1\r\nOrigin: https://other.example", 403, "http.origins"),
        ("GET /feed HTTP/1.1\r\nHost: other.example:80", 403, "unknown Host"),
        ("GET / HTTP/1.1", 404, "serves /feed"),
        ("POST /feed HTTP/1.1", 405, "use GET"),
        ("GET /feed?prefx=a HTTP/1.1", 400, "unknown or repeated parameter"),
        ("GET /feed?from=yesterday HTTP/1.1", 400, "use now or snapshot"),
        ("GET /feed HTTP/1.1\r\nLast-Event-ID: <>", 400, "invalid last event id"),
        ("*1\r\n$4\r\nPING", 400, "send HTTP/1.1"),
        (format!("OPTIONS /feed HTTP/1.1\r\nOrigin: {ORIGIN}").as_str(), 204, "Last-Event-ID"),
    ] {
        assert_refused(send(request), status, text);
    }
    let mut source = Source::open_with(&address, "", &format!("Origin: {ORIGIN}\r\nHost: {address}\r\n"));
    assert!(source.head.contains(&format!("\r\nAccess-Control-Allow-Origin: {ORIGIN}\r\n")), "{}", source.head);
    source.until_live();
    assert_refused(Source::open(&address, ""), 503, "http.readers_max");
    // A browser would not try again after an error status.
    assert_refused(Source::open_with(&address, "", "Accept: text/event-stream\r\n"), 200, ": too many readers");
}

#[test]
#[expect(deprecated, reason = "ring is the only provider in this build")]
fn the_feed_is_served_over_tls() {
    let mut cluster =
        Cluster::launch(&Shape::one().set("http", "anonymous", true).set("http", "origins", "['*']"), &[false]);
    let authority = Authority::create(cluster.folder().join("certs"));
    let files =
        [("QUORATE_TLS__CERT", "node-1.crt"), ("QUORATE_TLS__KEY", "node-1.key"), ("QUORATE_TLS__CA", "ca.crt")];
    cluster.node_mut(1).environment = files.map(|(name, file)| (name, authority.path(file))).into();
    cluster.node_mut(1).start();
    until("it listens", || cluster.node(1).log().contains("serving the feed").then_some(()));
    assert_refused(Source::open(&cluster.http(1), ""), 400, "requires TLS");

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.path("ca.crt")).unwrap()).unwrap();
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let mut source =
        Source::over(StreamOwned::new(connection, connect(&cluster.http(1))), "GET /feed HTTP/1.1\r\n\r\n");
    source.until_live();
    authority.set(&cluster, 1, "k");
    assert_eq!(source.next()["key"], "k");
}
