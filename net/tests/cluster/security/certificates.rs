//! Expiry and renewal of certificates, and what `config check` says about those of other tools.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::time::Duration;

use rustls::pki_types::UnixTime;
use x509_parser::parse_x509_certificate;

use super::*;

impl Authority {
    /// Signs the CA again, with the same name and key, to expire at a Unix time.
    fn set_expiry(&self, seconds: u64) {
        let old = CertificateDer::from_pem_file(self.path("ca.crt")).unwrap();
        let name = parse_x509_certificate(&old).unwrap().1.subject().to_string();
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name.trim_start_matches("CN="));
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        let key = rcgen::KeyPair::from_pem(&fs::read_to_string(self.path("ca.key")).unwrap()).unwrap();
        fs::write(self.path("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
    }

    /// Returns the expiry and the names of a node's certificate.
    fn inspect(&self, id: u16) -> (u64, String) {
        let (chain, _) = self.identity(id);
        let (_, parsed) = parse_x509_certificate(&chain[0]).unwrap();
        let names = &parsed.subject_alternative_name().unwrap().unwrap().value.general_names;
        (parsed.validity().not_after.timestamp().cast_unsigned(), format!("{names:?}"))
    }
}

#[test]
fn the_expiry_of_the_signing_ca_counts() {
    let (cluster, authority) = start_with_tls(&Shape::one(), 1);
    let reload = |expected: u64| {
        cluster.node(1).signal(Signal::SIGHUP);
        let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        let line = format!("quorate_tls_certificate_expiry_timestamp_seconds {expected}");
        until(&line, || authority.exchange(&cluster.admin(1), None, request).0.contains(&line).then_some(()));
    };
    let (past, soon) = (1_600_000_000, UnixTime::now().as_secs() + 2 * 86_400);
    authority.set_expiry(past);
    reload(past);
    wait_for_log(&cluster, 1, "the CA has expired");
    assert!(authority.issue(&["4"]).unwrap_err().contains("has expired"));

    let unrelated = Authority::create(cluster.folder().join("unrelated"));
    unrelated.set_expiry(past);
    authority.set_expiry(soon);
    let bundle = [&authority, &unrelated].map(|it| fs::read_to_string(it.path("ca.crt")).unwrap());
    fs::write(authority.path("ca.crt"), bundle.concat()).unwrap();
    reload(soon);
    assert!(authority.issue(&["4"]).unwrap().contains("the CA expires within 2 days"));
    assert_eq!(authority.inspect(4).0, soon);
}

#[test]
fn a_renewal_keeps_hosts_owner_and_mode_and_needs_the_ca() {
    let cluster = Cluster::launch(&Shape::one(), &[false]);
    let authority = Authority(cluster.folder().join("certs"));
    assert!(authority.issue(&["1=db1", "--renew"]).unwrap_err().contains("has no ca.crt") && !authority.0.exists());
    authority.issue(&["1=db1.example.com,10.0.0.1,fd00::1"]).unwrap();
    let key = authority.path("node-1.key");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    if nix::unistd::geteuid().is_root() {
        chown(&key, Some(1), Some(2)).unwrap();
    }
    let kept = || (authority.inspect(1).1, fs::metadata(&key).map(|it| (it.uid(), it.gid(), it.mode())).unwrap());
    let (before, identity) = (kept(), authority.identity(1));
    assert!(authority.issue(&["1", "2", "--renew"]).unwrap_err().contains("list the hosts"));
    assert_eq!(authority.identity(1), identity);
    authority.issue(&["1", "--renew"]).unwrap();
    assert_ne!(authority.identity(1), identity);
    assert_eq!(kept(), before);
    authority.issue(&["1=db2", "--renew"]).unwrap();
    assert!(kept().0.contains("db2") && !kept().0.contains("db1"));
}

#[test]
fn config_check_explains_unusable_certificates() {
    let cluster = Cluster::launch(&Shape::one(), &[false]);
    let dir = cluster.folder();
    fs::write(dir.join("tls.toml"), "[tls]\ncert = 'cert'\nkey = 'key'\npeers = 'off'\n").unwrap();
    let check = |is_correct: bool, expected: &str| {
        for format in [&[][..], &["--json"]] {
            let result = run(quorate().args(["config", "check", "tls.toml"]).args(format).current_dir(dir));
            let (Ok(text) | Err(text)) = &result;
            assert!(result.is_ok() == is_correct && text.contains(expected), "{expected}: {result:?}");
        }
    };
    check(false, "cannot be read");
    for (curve, is_correct, expected) in [("P-521", false, "unsupported type"), ("P-256", true, "CA:FALSE")] {
        let Some(mut openssl) = program("openssl") else { return };
        let line = format!(
            "req -x509 -nodes -subj /CN=db -out cert -keyout key -newkey ec -pkeyopt ec_paramgen_curve:{curve}"
        );
        run(openssl.args(line.split(' ')).current_dir(dir)).unwrap();
        check(is_correct, expected);
    }
    // Recent versions of OpenSSL no longer issue version 1 by default, so the field is overwritten.
    let mut der = CertificateDer::from_pem_file(dir.join("cert")).unwrap().to_vec();
    let version = der.windows(5).position(|bytes| bytes == [0xA0, 3, 2, 1, 2]).unwrap();
    der[version + 4] = 0;
    let text = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, der);
    fs::write(dir.join("cert"), format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")).unwrap();
    check(false, "not X.509 version 3");
}
