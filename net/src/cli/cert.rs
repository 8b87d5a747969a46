//! `quorate cert create`: a certificate authority and node certificates.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use quorate_engine::ids::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::{ServerName, UnixTime};

use super::terminal::write_output;
use super::{Exit, Failure};
use crate::security::certificates::{node_name, read, read_identity};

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
    /// How long the node certificates are valid
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=i64::from(CA_DAYS)))]
    days: u32,
    /// Replace existing node certificates and keys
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
    let is_host = |host: &str| ServerName::try_from(host).is_ok() && !host.to_ascii_lowercase().ends_with(".quorate");
    match hosts.iter().find(|host| !is_host(host)) {
        Some(host) => Err(format!("{host:?} is not a host name or IP address; give it without a port")),
        None => Ok(Subject { node, hosts }),
    }
}

pub(super) fn run(Command::Create(arguments): &Command) -> Result<Exit, Failure> {
    let files = issue(arguments).map_err(|error| Failure::new(Exit::Failed, error))?;
    for file in &files {
        file.write()
            .with_context(|| format!("cannot write {}", file.path.display()))
            .map_err(|error| Failure::new(Exit::Failed, error))?;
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
    let (mut files, mut seen) = (Vec::new(), BTreeSet::new());
    let issuer = authority(dir, &mut files)?;
    for Subject { node, hosts } in nodes {
        ensure!(seen.insert(node), "node {node} is given twice; list its hosts together, separated by commas");
        let paths = pair(dir, &format!("node-{node}"));
        if let Some(path) = paths.iter().find(|path| !renew && path.exists()) {
            bail!("{} exists; pass --renew to replace it", path.display());
        }
        let name = node_name(*node).to_str().into_owned();
        let names = [&name, "localhost", "127.0.0.1", "::1"].map(str::to_owned).into_iter().chain(hosts.clone());
        let mut params = parameters(&name, names.collect(), *days)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        (params.is_ca, params.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
        let key = KeyPair::generate()?;
        files.extend(NewFile::pair(paths, params.signed_by(&key, &issuer)?.pem(), &key));
    }
    Ok(files)
}

/// Reads the authority in `dir`, or adds a new one to `files`.
fn authority(dir: &Path, files: &mut Vec<NewFile>) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let paths = pair(dir, "ca");
    if paths.iter().any(|path| path.exists()) {
        let [cert, key] = &paths;
        read_identity(cert, key)?;
        let pair =
            KeyPair::from_pem(&read(key)?).with_context(|| format!("{}: expected a PKCS#8 key", key.display()))?;
        return Issuer::from_ca_cert_pem(&read(cert)?, pair).with_context(|| cert.display().to_string());
    }
    // Two authorities in one bundle need different names.
    let name = format!("Quorate CA {:016x}", crate::control::store::draw()?);
    let mut params = parameters(&name, Vec::new(), CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    files.extend(NewFile::pair(paths, params.self_signed(&key)?.pem(), &key));
    Ok(Issuer::new(params, key))
}

fn parameters(common_name: &str, names: Vec<String>, days: u32) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    // The clocks of the nodes may be behind.
    (params.not_before, params.not_after) = (now - DAY, now + DAY * days);
    Ok(params)
}

fn pair(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["crt", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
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

    /// A node that reloads meanwhile never reads half a file.
    fn write(&self) -> std::io::Result<()> {
        self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let temporary = self.path.with_extension(format!("{}.tmp", std::process::id()));
        let mut file = File::options().write(true).create_new(true).mode(self.mode).open(&temporary)?;
        file.write_all(self.text.as_bytes())?;
        file.sync_all()?;
        fs::rename(temporary, &self.path)
    }
}
