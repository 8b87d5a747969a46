//! Brokers and `quorate ingest` as child processes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::local_cluster::Ports;

use crate::daemons::{Cluster, quorate, until};
use crate::needs::program;

/// An installed broker, with a folder of its own.
pub(super) struct Server {
    command: Command,
    process: Option<Process>,
    pub(super) port: u16,
    _ports: Ports,
    pub(super) folder: tempfile::TempDir,
}

impl Server {
    /// Reports a skip and returns `None` if it is not installed.
    pub(super) fn start(name: &str, arguments: impl FnOnce(u16, &PathBuf) -> Vec<String>) -> Option<Self> {
        let mut command = program(name)?;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let ports = Ports::reserve(1).expect("a free port");
        let port = ports.first();
        command
            .args(arguments(port, &folder.path().to_owned()))
            .current_dir(&folder)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut server = Self { command, process: None, port, _ports: ports, folder };
        server.restart();
        Some(server)
    }

    pub(super) fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.terminate();
            process.exit_code();
        }
    }

    /// Sends SIGKILL.
    pub(super) fn kill(&mut self) {
        self.process = None;
    }

    pub(super) fn restart(&mut self) {
        self.stop();
        self.process = Some(Process(self.command.spawn().expect("it is installed")));
        until("the server listens", || TcpStream::connect(("127.0.0.1", self.port)).ok());
    }

    /// Runs a program in the server's folder; `None` if it is not installed.
    pub(super) fn run(&self, line: &str) -> Option<()> {
        let mut words = line.split_whitespace();
        let output = program(words.next()?)?.args(words).current_dir(&self.folder).output().expect("it is installed");
        assert!(output.status.success(), "{line}: {output:?}");
        Some(())
    }

    /// Starts a server that reads the file `config`.
    pub(super) fn configured(name: &str, config: impl FnOnce(u16) -> String) -> Option<Self> {
        Self::start(name, |port, folder| {
            std::fs::write(folder.join("config"), config(port)).expect("a folder of our own");
            vec!["-c".to_owned(), "config".to_owned()]
        })
    }

    /// Restarts the server with a change to its `config`.
    pub(super) fn reconfigure(&mut self, from: &str, to: &str) {
        let path = self.folder.path().join("config");
        let text = std::fs::read_to_string(&path).expect("it was written");
        std::fs::write(path, text.replace(from, to)).expect("a folder of our own");
        self.restart();
    }
}

/// A running `quorate ingest`. Dropping it kills it.
pub(crate) struct Ingest {
    process: Process,
    lines: mpsc::Receiver<String>,
    output: String,
}

impl Ingest {
    /// Sets the key in field `k` to field `n`.
    pub(crate) fn start(cluster: &Cluster, arguments: &str) -> Self {
        Self::start_with(cluster, arguments, &[])
    }

    pub(super) fn start_with(cluster: &Cluster, arguments: &str, variables: &[(&str, &str)]) -> Self {
        let common = ["ingest", "--key", "k", "--value", "n", "--connect", &cluster.native(1)];
        Self::spawn(quorate().args(common).args(arguments.split(' ')).env_clear().envs(variables.iter().copied()))
    }

    /// As [`Ingest::start`], but runs `quorate replay -`.
    pub(super) fn replay(cluster: &Cluster) -> Self {
        let arguments = ["replay", "-", "--format", "ndjson", "--key", "k", "--value", "n"];
        Self::spawn(quorate().args(arguments).args(["--connect", &cluster.native(1)]))
    }

    pub(super) fn spawn(command: &mut Command) -> Self {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        command.stdin(Stdio::piped()).stdout(writer.try_clone().expect("a descriptor")).stderr(writer);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            BufReader::new(reader).lines().map_while(Result::ok).try_for_each(|line| sender.send(line + "\n"))
        });
        Self { process: Process(command.spawn().expect("it is built")), lines, output: String::new() }
    }

    pub(crate) fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.process.0.stdin.as_mut().expect("it is open").write_all(bytes.as_ref()).expect("it reads");
    }

    /// Writes to standard input and closes it.
    pub(crate) fn input(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.write(bytes);
        self.process.0.stdin = None;
        self
    }

    pub(crate) fn wait_for_output(&mut self, text: &str) {
        self.wait_for(text, |output| output.contains(text));
    }

    pub(crate) fn wait_for_key(&mut self, cluster: &Cluster, key: &str, value: u64) {
        self.wait_for(&format!("{key} is {value}"), |_| super::get(cluster, key) == Some(value));
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.0.id().cast_signed()), signal).expect("it is ours");
    }

    /// Sends SIGTERM.
    pub(super) fn stop(self) -> Self {
        self.process.terminate();
        self
    }

    /// Sends SIGTERM once `key` has `value`.
    pub(super) fn stop_at(mut self, cluster: &Cluster, key: &str, value: u64) -> Self {
        self.wait_for_key(cluster, key, value);
        self.stop()
    }

    /// Asserts the exit code and parts of the output, and returns the output.
    #[track_caller]
    pub(crate) fn exits(self, code: i32, texts: &[&str]) -> String {
        let (found, output) = self.end();
        assert!(found == Some(code) && texts.iter().all(|text| output.contains(text)), "exit code {found:?}");
        output
    }

    /// Waits for the exit code and the output.
    pub(super) fn end(mut self) -> (Option<i32>, String) {
        let code = self.process.exit_code();
        self.output.extend(self.lines.iter());
        (code, self.output.clone())
    }

    pub(super) fn wait_for(&mut self, what: &str, is_there: impl Fn(&str) -> bool) {
        until(what, || {
            assert_eq!(self.process.0.try_wait().expect("it is ours"), None, "it ended before: {what}");
            self.output.extend(self.lines.try_iter());
            is_there(&self.output).then_some(())
        });
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        // Shown if the test fails.
        eprint!("{}{}", self.output, self.lines.try_iter().collect::<String>());
    }
}

pub(super) struct Process(pub(super) Child);

impl Process {
    fn terminate(&self) {
        kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM).expect("it is ours");
    }

    fn exit_code(&mut self) -> Option<i32> {
        until("the process ends", || self.0.try_wait().expect("it is ours")).code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}
