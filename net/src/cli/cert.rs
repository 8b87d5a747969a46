//! `quorate cert create`: a certificate authority and node certificates.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_server::io::random::random_id;
use quorate_server::io::security::certificates::{check_validity, node_name, parse, read_identity};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::{ServerName, UnixTime};
use x509_parser::extensions::GeneralName;

use super::terminal::write_output;
use super::{Exit, Failure};
use crate::client::tls::explain;
use crate::client::trust::{TlsError, read, read_certificates};

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u32 = 3650;
const PUBLIC: u32 = 0o644;
const PRIVATE: u32 = 0o600;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Issue a certificate for each node. The certificate authority is created first, unless the directory has one
    Create(Create),
}

#[derive(Debug, Args)]
pub(super) struct Create {
    /// A node id, and the host names and IP addresses that clients and [[peers]] use for it, like 1=db1.example.com,10.0.0.1.
    /// Loopback names are always included
    #[arg(value_name = "ID[=HOST,..]", required = true, value_parser = subject)]
    nodes: Vec<Subject>,
    /// Directory for ca.crt, ca.key, node-ID.crt and node-ID.key
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// How long the node certificates are valid, at most until the certificate authority expires
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=i64::from(CA_DAYS)))]
    days: u32,
    /// Replace existing node certificates and keys. They keep their owner and mode, and their hosts unless you list some
    #[arg(long)]
    renew: bool,
}

#[derive(Clone, Debug)]
struct Subject {
    node: NodeId,
    hosts: Vec<String>,
}

fn subject(text: &str) -> Result<Subject, String> {
    let (id, hosts) = text.split_once('=').map_or((text, None), |(id, hosts)| (id, Some(hosts)));
    let node = id.parse().ok().filter(|id| *id > 0).map(NodeId).ok_or("expected a node id from 1 to 65535")?;
    let hosts: Vec<String> = hosts.into_iter().flat_map(|hosts| hosts.split(',')).map(str::to_owned).collect();
    let is_host = |host: &str| ServerName::try_from(host).is_ok() && !is_node_name(host);
    match hosts.iter().find(|host| !is_host(host)) {
        Some(host) => Err(format!("{host:?} is not a host name or IP address; give it without a port")),
        None => Ok(Subject { node, hosts }),
    }
}

pub(super) fn run(Command::Create(arguments): &Command) -> Result<Exit, Failure> {
    let files = issue(arguments).and_then(replace_all).map_err(|error| Failure::new(Exit::Failed, error))?;
    for file in &files {
        write_output(&format!("wrote {}", file.path.display()))?;
    }
    let (dir, node) = (&arguments.dir, arguments.nodes[0].node);
    let [cert, key] = pair(dir, &format!("node-{node}"));
    let ca = dir.join("ca.crt");
    write_output(&format!(
        "\nGive each node its own pair and ca.crt; keep ca.key off the nodes. For node {node}:\n\n\
         [tls]\ncert = {cert:?}\nkey = {key:?}\nca = {ca:?}"
    ))?;
    Ok(Exit::Done)
}

/// Returns the files to write. Nothing is written before all of them are known.
fn issue(Create { nodes, dir, days, renew }: &Create) -> anyhow::Result<Vec<NewFile>> {
    let (mut files, mut seen) = (Vec::new(), FlatSet::new());
    ensure!(
        !renew || dir.join("ca.crt").exists(),
        "{} has no ca.crt to renew with; pass the --dir of the CA, or omit --renew to create a new CA",
        dir.display()
    );
    let now = Duration::from_secs(UnixTime::now().as_secs());
    let (issuer, ca_lifetime) = authority(dir, now, &mut files)?;
    let lifetime = ca_lifetime.min(DAY * *days);
    if lifetime < DAY * *days {
        let days_left = lifetime.as_secs().div_ceil(DAY.as_secs());
        eprintln!(
            "warning: the CA expires within {days_left} days, and these certificates with it; replace the CA before then"
        );
    }
    for Subject { node, hosts } in nodes {
        ensure!(seen.insert(node), "node {node} is given twice; list its hosts together, separated by commas");
        let paths = pair(dir, &format!("node-{node}"));
        if let Some(path) = paths.iter().find(|path| !renew && path.exists()) {
            bail!("{} exists; pass --renew to replace it", path.display());
        }
        let name = node_name(*node).to_str().into_owned();
        let hosts = if *renew && hosts.is_empty() {
            hosts_in(&paths[0])
                .map_err(|error| anyhow!("{error}; list the hosts to renew, like {node}=db.example.com"))?
        } else {
            hosts.clone()
        };
        let own = [&name, "localhost", "127.0.0.1", "::1"].map(str::to_owned);
        let names = own.iter().chain(hosts.iter().filter(|host| !own.contains(host)));
        let mut params = parameters(&name, names.cloned().collect(), now..now + lifetime)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        (params.is_ca, params.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
        let key = KeyPair::generate()?;
        files.extend(NewFile::pair(paths, params.signed_by(&key, &issuer)?.pem(), &key));
    }
    Ok(files)
}

/// Returns the host names and IP addresses of a certificate, without the names that identify nodes.
fn hosts_in(path: &Path) -> Result<Vec<String>, TlsError> {
    let chain = read_certificates(path)?;
    let certificate = parse(&chain[0]).map_err(|error| TlsError::new(path, explain(&error)))?;
    let names = certificate.subject_alternative_name().map_err(|error| TlsError::new(path, error))?;
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) if !is_node_name(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(address.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    Ok(names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect())
}

fn is_node_name(host: &str) -> bool {
    host.to_ascii_lowercase().ends_with(".quorate")
}

/// Reads the authority in `dir`, or adds a new one to `files`. Returns it with the time it has left at `now`, a Unix time.
fn authority(
    dir: &Path,
    now: Duration,
    files: &mut Vec<NewFile>,
) -> anyhow::Result<(Issuer<'static, KeyPair>, Duration)> {
    let paths = pair(dir, "ca");
    if paths.iter().any(|path| path.exists()) {
        let [cert, key] = &paths;
        // The file may hold other authorities behind the one with this key.
        let expires_at = check_validity(&read_identity(cert, key)?.cert[..1]).map_err(|error| {
            anyhow!("{}: {}, or create a new CA in an empty --dir", cert.display(), explain(&error))
        })?;
        let pair =
            KeyPair::from_pem(&read(key)?).with_context(|| format!("{}: expected a PKCS#8 key", key.display()))?;
        let issuer = Issuer::from_ca_cert_pem(&read(cert)?, pair).with_context(|| cert.display().to_string())?;
        return Ok((issuer, Duration::from_secs(expires_at.cast_unsigned()).saturating_sub(now)));
    }
    // Two authorities in one bundle need different names.
    let name = format!("Quorate CA {:016x}", random_id()?);
    let mut params = parameters(&name, Vec::new(), now..now + DAY * CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    files.extend(NewFile::pair(paths, params.self_signed(&key)?.pem(), &key));
    Ok((Issuer::new(params, key), DAY * CA_DAYS))
}

fn parameters(
    common_name: &str,
    names: Vec<String>,
    unix_time: Range<Duration>,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    // The clocks of the nodes may be behind.
    (params.not_before, params.not_after) = (epoch + unix_time.start - DAY, epoch + unix_time.end);
    Ok(params)
}

fn pair(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["crt", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// Writes all files before it replaces any, so that a failure leaves matching pairs and a node never reads half a file.
fn replace_all(files: Vec<NewFile>) -> anyhow::Result<Vec<NewFile>> {
    let for_all = |step: fn(&NewFile) -> anyhow::Result<()>| {
        files.iter().try_for_each(|file| step(file).with_context(|| format!("cannot write {}", file.path.display())))
    };
    for_all(NewFile::write_temporary)
        .and_then(|()| for_all(|file| Ok(fs::rename(file.temporary(), &file.path)?)))
        .inspect_err(|_| files.iter().for_each(|file| _ = fs::remove_file(file.temporary())))?;
    Ok(files)
}

struct NewFile {
    path: PathBuf,
    text: String,
    mode: u32,
}

impl NewFile {
    fn pair([cert, key]: [PathBuf; 2], certificate: String, pair: &KeyPair) -> [Self; 2] {
        [
            Self { path: key, text: pair.serialize_pem(), mode: PRIVATE },
            Self { path: cert, text: certificate, mode: PUBLIC },
        ]
    }

    fn temporary(&self) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{}.tmp", std::process::id()));
        name.into()
    }

    fn write_temporary(&self) -> anyhow::Result<()> {
        self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = File::options().write(true).create_new(true).mode(self.mode).open(self.temporary())?;
        if let Ok(old) = fs::metadata(&self.path) {
            fchown(&file, Some(old.uid()), Some(old.gid()))
                .context("cannot keep its owner; run as that user or as root")?;
            // A key never becomes readable by all.
            file.set_permissions(Permissions::from_mode(old.mode() & (self.mode | 0o660)))?;
        }
        file.write_all(self.text.as_bytes())?;
        Ok(file.sync_all()?)
    }
}
