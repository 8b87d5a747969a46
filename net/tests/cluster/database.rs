//! A private PostgreSQL server for each test, from the installed binaries.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::local_cluster::Ports;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::daemons::until;
use super::needs::{missing, program, require};

/// A PostgreSQL server for one test.
#[derive(Debug)]
pub(crate) struct Database {
    programs: PathBuf,
    folder: tempfile::TempDir,
    port: Ports,
    server: Option<Child>,
    /// PgBouncer and its port.
    pooler: Option<(Child, Ports)>,
}

impl Database {
    /// Starts a server, or reports a skip if PostgreSQL is not installed.
    pub(crate) fn start() -> Option<Self> {
        let mut database = Self::prepare()?;
        database.run();
        Some(database)
    }

    /// Creates a server without starting it.
    pub(crate) fn prepare() -> Option<Self> {
        let Some(programs) = find_programs() else {
            missing("PostgreSQL is not installed");
            return None;
        };
        let folder = tempfile::tempdir().expect("a temporary folder");
        if nix::unistd::geteuid().is_root() {
            chown(&folder, Some(NOBODY), Some(NOBODY)).expect("root may");
        }
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o700)).expect("a folder of our own");
        let port = Ports::reserve(1).expect("a free port");
        let database = Self { programs, folder, port, server: None, pooler: None };
        let made =
            database.command("initdb").args(["-A", "trust", "-U", "prices", "--no-sync", "-D"]).arg("data").output();
        let made = made.expect("it is installed");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        Some(database)
    }

    /// Enables TLS from the next start on and returns the self-signed certificate, or `None` without `openssl`.
    pub(crate) fn encrypt(&self) -> Option<String> {
        let mut command = program("openssl")?;
        command.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=quorate test"]);
        command.args(["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"]);
        let [key, certificate] = ["server.key", "server.crt"].map(|name| self.folder.path().join("data").join(name));
        let made = command.arg("-keyout").arg(&key).arg("-out").arg(&certificate).output().expect("it is installed");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("a file of our own");
        if nix::unistd::geteuid().is_root() {
            chown(&key, Some(NOBODY), Some(NOBODY)).expect("root may");
        }
        let settings = self.folder.path().join("data").join("postgresql.conf");
        let mut text = fs::read_to_string(&settings).expect("it was made");
        text.push_str("\nssl = on\n");
        fs::write(&settings, text).expect("a file of our own");
        Some(certificate.display().to_string())
    }

    /// Starts or restarts the server.
    pub(crate) fn run(&mut self) {
        let mut command = self.command("postgres");
        let port = self.port.first().to_string();
        // It is killed on purpose, and its disk never is.
        command.args(["-D", "data", "-p", &port, "-k", ".", "-c", "listen_addresses=127.0.0.1", "-c", "fsync=off"]);
        command.args(["-c", "max_prepared_transactions=1"]);
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.folder.path().join("log"))
            .expect("a file of our own");
        self.server = Some(command.stdout(Stdio::null()).stderr(log).spawn().expect("it is installed"));
        until("the database answers", || self.try_ask("SELECT 1").ok().map(drop));
    }

    /// Stops the server without a clean shutdown.
    pub(crate) fn crash(&mut self) {
        self.end(Signal::SIGQUIT);
    }

    /// Stops the server with a fast shutdown.
    pub(crate) fn stop(&mut self) {
        self.end(Signal::SIGINT);
    }

    fn end(&mut self, signal: Signal) {
        let mut server = self.server.take().expect("it runs");
        let pid = Pid::from_raw(i32::try_from(server.id()).expect("31 bits"));
        kill(pid, signal).expect("it runs");
        server.wait().expect("it is ours");
    }

    /// Takes a base backup.
    pub(crate) fn back_up(&self) {
        let arguments = ["-D", "backup", "--checkpoint=fast", "--no-sync", "-d", &self.address()];
        let made = self.command("pg_basebackup").args(arguments).output().expect("it is installed");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }

    /// Restarts the server from its base backup.
    pub(crate) fn restore(&mut self) {
        self.crash();
        fs::remove_dir_all(self.folder.path().join("data")).expect("our folder");
        fs::rename(self.folder.path().join("backup"), self.folder.path().join("data")).expect("a backup was taken");
        self.run();
    }

    /// Routes all later connections through PgBouncer, in transaction mode over one server connection. Returns whether
    /// it is installed.
    pub(crate) fn start_pooler(&mut self) -> bool {
        let Some(pgbouncer) = require("pgbouncer") else { return false };
        let port = Ports::reserve(1).expect("a free port");
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=prices\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n",
            self.port.first(),
            port.first()
        );
        fs::write(self.folder.path().join("pgbouncer.ini"), settings).expect("our file");
        let pooler = self.command(pgbouncer).args(["-q", "pgbouncer.ini"]).spawn().expect("it is installed");
        self.pooler = Some((pooler, port));
        until("the pooler answers", || self.try_ask("SELECT 1").ok());
        true
    }

    /// Returns the connection URL.
    pub(crate) fn address(&self) -> String {
        let port = self.pooler.as_ref().map_or(&self.port, |(_, port)| port).first();
        format!("postgresql://prices@127.0.0.1:{port}/postgres")
    }

    /// Returns the rows that a statement gives, as text.
    pub(crate) fn ask(&self, sql: &str) -> Vec<Vec<String>> {
        self.try_ask(sql).unwrap_or_else(|error| panic!("{sql}: {error:?}"))
    }

    /// Returns the value of a string, if there is such a row.
    pub(crate) fn value(&self, key: &str) -> Option<String> {
        let rows = self.try_ask(&format!("SELECT value FROM quorate.keys WHERE key = '{key}'")).ok()?;
        rows.into_iter().next().map(|mut row| row.remove(0))
    }

    pub(crate) fn try_ask(&self, sql: &str) -> Result<Vec<Vec<String>>, tokio_postgres::Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let (client, connection) = tokio_postgres::connect(&self.address(), NoTls).await?;
            tokio::spawn(connection);
            let rows = client.simple_query(sql).await?;
            let rows = rows.iter().filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => {
                    Some((0..row.len()).map(|column| row.get(column).unwrap_or("(null)").to_owned()).collect())
                }
                _ => None,
            });
            Ok(rows.collect())
        })
    }

    /// Returns a command that runs in the server's folder, and not as root, which PostgreSQL refuses.
    fn command(&self, name: impl AsRef<Path>) -> Command {
        let mut command = Command::new("setpriv");
        if nix::unistd::geteuid().is_root() {
            command.args(["--reuid", "65534", "--regid", "65534", "--clear-groups"]);
        }
        // The server ends with this thread even if `drop` never runs.
        command.args(["--pdeathsig", "QUIT"]).arg(self.programs.join(name));
        command.current_dir(&self.folder).env("LC_ALL", "C.UTF-8").stdin(Stdio::null());
        command
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let Some((mut pooler, ..)) = self.pooler.take() {
            let _ = pooler.kill();
            let _ = pooler.wait();
        }
        if self.server.is_some() {
            self.crash();
        }
    }
}

/// Returns the folder with the programs of the latest server that is installed.
fn find_programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let folders = versions.map(|version| version.path().join("bin"));
    folders.filter(|folder| folder.join("initdb").is_file()).max()
}

/// Whom a server runs as where tests run as root.
const NOBODY: u32 = 65_534;
